// SPDX-License-Identifier: Apache-2.0
// The cursor of a plan as bytes. It goes into a learner's snapshot, which has its own digests; what
// is read here is checked all the same, since a wrong number would index rows that are not there.
#include <algorithm>
#include <utility>

#include "yeto/base/digest.h"
#include "yeto/base/format.h"
#include "yeto/data/plan/plan_impl.h"

namespace yeto::data {
namespace {

constexpr std::string_view kMagic = "YCURSOR1";

void put_pieces(ByteWriter& out, std::span<const Piece> pieces) {
  out.number(static_cast<std::uint32_t>(pieces.size()));
  for (const Piece& piece : pieces) {
    out.number(piece.position);
    out.number(piece.epoch);
    out.number(piece.sample);
  }
}

// Everything a cursor says.
struct Cursor {
  Progress progress;
  Sha256 recipe{};
  std::uint64_t taken = 0;
  std::uint64_t epoch = 0;
  std::uint64_t emitted = 0;
  std::vector<ItemList> bins;  // given and not done, then ready
  std::vector<ItemList> open;
};

// False unless there are lists of samples that exist and fit into a bin.
bool get_lists(ByteReader& in, const Samples& samples, bool is_bins, std::vector<ItemList>& out) {
  std::uint32_t lists = 0;
  if (!in.number(lists)) {
    return false;
  }
  for (std::uint32_t i = 0; i < lists; ++i) {
    std::uint32_t pieces = 0;
    if (!in.number(pieces) || pieces > in.left() / sizeof(Piece) || (is_bins && pieces == 0)) {
      return false;
    }
    ItemList items(pieces);
    std::uint64_t tokens = 0;
    for (Item& item : items) {
      if (!in.number(item.piece.position) || !in.number(item.piece.epoch) ||
          !in.number(item.piece.sample) || item.piece.sample >= samples.all().size()) {
        return false;
      }
      item.tokens = samples.all()[item.piece.sample].tokens;
      tokens += item.tokens;
    }
    if (is_bins && pieces > 1 && tokens > samples.options().seq_len) {
      return false;
    }
    out.push_back(std::move(items));
  }
  return true;
}

bool get_progress(ByteReader& in, Cursor& out) {
  ByteView magic;
  ByteView recipe;
  if (!in.raw(kMagic.size(), magic) || !std::equal(magic.begin(), magic.end(), kMagic.begin()) ||
      !in.number(out.progress.steps) || !in.number(out.progress.bins) ||
      !in.number(out.progress.tokens) || !in.number(out.progress.targets) || !in.raw(32, recipe)) {
    return false;
  }
  std::copy(recipe.begin(), recipe.end(), out.recipe.begin());
  return true;
}

Error no_cursor() {
  return {
      ErrorCode::kData, "the saved data position is corrupt", {}, "resume from an older snapshot"};
}

}  // namespace

// What decides the bins. How many epochs there are does not.
Sha256 Plan::Impl::recipe() const {
  const SampleOptions& rows = samples_->options();
  std::string text = strf("{} {} {} {} {} {}", hex(samples_->cache().digest()), rows.seq_len,
                          static_cast<int>(rows.overlong), rows.validation,
                          rows.source ? *rows.source + std::uint64_t{1} : 0, options_.seed);
  text += options_.packing ? strf(" pack {}", lookahead_) : strf(" sort {}", options_.batch);
  text += strf(" {} {} of {}", options_.epoch_rows, options_.seat, options_.seats);
  if (options_.bin_tokens != 0) {
    text += strf(" b{}", options_.bin_tokens);
  }
  for (const double weight : options_.weights) {
    text += strf(" w{}", weight);
  }
  for (const std::uint32_t repeat : options_.repeats) {
    text += strf(" r{}", repeat);
  }
  return sha256(as_bytes_view(text));
}

Bytes Plan::Impl::state() const {
  Bytes bytes;
  ByteWriter out(bytes);
  out.raw(as_bytes_view(kMagic));
  out.number(progress_.steps);
  out.number(progress_.bins);
  out.number(progress_.tokens);
  out.number(progress_.targets);
  out.raw(recipe());
  out.number(taken_);
  out.number(epoch_);
  const Held held = arranger_->held();
  out.number(held.emitted);
  out.number(static_cast<std::uint32_t>(given_.size() + ready_.size()));
  for (const std::deque<Bin>* bins : {&given_, &ready_}) {
    for (const Bin& bin : *bins) {
      put_pieces(out, bin.pieces);
    }
  }
  out.number(static_cast<std::uint32_t>(held.lists.size()));
  std::vector<Piece> pieces;
  for (const ItemList& items : held.lists) {
    pieces.clear();
    for (const Item& item : items) {
      pieces.push_back(item.piece);
    }
    put_pieces(out, pieces);
  }
  return bytes;
}

Status Plan::Impl::restore(ByteView state, bool with_positions) {
  YETO_CHECK(taken_ == 0 && ready_.empty() && given_.empty(), "a plan that has begun is restored");
  ByteReader in(state);
  Cursor cursor;
  if (!get_progress(in, cursor)) {
    return fail(no_cursor());
  }
  if (!with_positions) {
    progress_ = cursor.progress;
    return Unit{};
  }
  if (cursor.recipe != recipe()) {
    return fail(ErrorCode::kConflict,
                "the snapshot was saved with different data or a different data order", {},
                "resume with the original data, --seq-len, seed, packing and number of islands");
  }
  if (!in.number(cursor.taken) || !in.number(cursor.epoch) || !in.number(cursor.emitted) ||
      !get_lists(in, *samples_, true, cursor.bins) ||
      !get_lists(in, *samples_, options_.packing, cursor.open) || in.left() != 0 ||
      cursor.open.size() > lookahead_) {
    return fail(no_cursor());
  }
  progress_ = cursor.progress;
  taken_ = cursor.taken;
  epoch_ = cursor.epoch;
  for (const ItemList& items : cursor.bins) {
    ready_.push_back(bin_of(*samples_, items));
  }
  arranger_->restore({std::move(cursor.open), cursor.emitted});
  return Unit{};
}

}  // namespace yeto::data
