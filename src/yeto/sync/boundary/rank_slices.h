// SPDX-License-Identifier: Apache-2.0
// An island whose ranks hold slices of its tensors, so that no process has room for them all. The
// boundary lives in one rank and keeps only values that are under way. What it would do to tensors
// it orders, and the trainer has every rank carry the order out on its RankSlices.
//
// For one thread of each rank at a time.
#pragma once

#include <cstdint>
#include <functional>
#include <map>
#include <memory>
#include <span>
#include <vector>

#include "yeto/base/bytes.h"
#include "yeto/base/result.h"
#include "yeto/sync/boundary/fragment_values.h"
#include "yeto/sync/boundary/tensors.h"
#include "yeto/sync/client/protocol.h"
#include "yeto/tensor/layout.h"

namespace yeto::sync {

struct SliceOrder {
  enum class Kind : std::uint8_t {
    kTakePush,  // P ← local, unless `again`; wanted: reference − P
    kRead,      // wanted: the local values
    kKeep,      // given: values to be kept under `key`
    kFetch,     // wanted: what is kept under `key`, and no longer
    kForget,    // what is kept under `key`, if anything
    kApply,     // what is kept under how.image becomes the anchor; local values as `how` says
    kReset,     // local ← anchor
    kBase,      // wanted, as bf16: what is kept under `key`, or with kAnchorKey the anchor
  };
  Kind kind = Kind::kRead;
  std::uint32_t fragment = 0;
  std::uint64_t key = 0;
  DType dtype = DType::kF32;  // of the values that are given or wanted
  bool again = false;
  client::Apply how;

  // Whether it touches the trainer's tensors. Of one that is written a part may stay as it is.
  bool reads() const { return kind == Kind::kTakePush || kind == Kind::kRead || writes(); }
  bool writes() const { return kind == Kind::kApply || kind == Kind::kReset; }
};

// Has all ranks carry out an order. `given` and `wanted` are the values of the whole fragment, or
// empty; each rank gets or fills its places in them. An error ends the boundary's use.
using SliceCallback = std::function<Status(const SliceOrder&, ByteView, MutableByteView)>;

// The slices of one rank.
class RankSlices {
 public:
  // Some of a fragment's values: [offset, offset + count) of its flat vector.
  struct Place {
    std::uint64_t offset = 0;
    std::uint64_t count = 0;
  };

  // slices[i] holds the values of tensor i of the layout from first[i] on; it may hold none. kUsage
  // for anything else. The memory must outlive the object.
  static Result<std::unique_ptr<RankSlices>> make(const Layout& layout,
                                                  std::vector<TensorView> slices,
                                                  std::span<const std::uint64_t> first);

  // Per fragment where this rank's part lies. The part holds the places one after the other.
  const std::vector<std::vector<Place>>& places() const { return places_; }
  // Indices of the tensors that the part has values of.
  const std::vector<std::uint32_t>& tensors(std::uint32_t fragment) const {
    return values_.tensors().of_fragment(fragment);
  }
  // `given` and `wanted` are this rank's part.
  void carry(const SliceOrder& order, ByteView given, MutableByteView wanted);
  // Copies the run's public values into slices like those of make(); their versions. Only after
  // every fragment has been applied once.
  std::vector<std::uint64_t> public_values(std::vector<TensorView> into) const;

  // ---- what a snapshot keeps beside the tensors and Boundary::state(), again for such slices

  // What deltas are taken against. False, and nothing is copied, if it is the public values.
  bool references(std::vector<TensorView> into) const;
  // Rounding errors that lie with the ranks. False, and nothing is copied, if there are none.
  bool residuals(std::vector<TensorView> into) const;
  struct Kept {
    std::vector<TensorView> public_values;
    std::vector<std::uint64_t> versions;  // of each fragment
    std::vector<TensorView> references;   // empty: they are the public values
    std::vector<TensorView> residuals;    // empty: there are none
  };
  // Before the first order of a Boundary that has got that state. The ranks may have been others.
  void restore(const Kept& kept);

  // Keys that are no image's; images have numbers from 1 on.
  static constexpr std::uint64_t kAnchorKey = 0;
  // Under which the ranks keep a fragment's rounding errors.
  static constexpr std::uint64_t residual_key(std::uint32_t fragment) {
    return (std::uint64_t{1} << 63) + fragment;
  }

 private:
  struct Anchor {
    std::uint64_t version = 0;
    client::FlatValues values;
  };

  RankSlices(Layout own, std::vector<std::vector<Place>> places, std::vector<TensorView> slices);
  client::FlatValues take_kept(std::uint64_t key);

  const Layout own_;  // pieces of the slices, by the layout's fragments
  const std::vector<std::vector<Place>> places_;
  const MemoryPool pool_;
  client::FragmentValues values_;
  std::vector<Anchor> anchors_;
  std::map<std::uint64_t, client::FlatValues> kept_;
};

}  // namespace yeto::sync
