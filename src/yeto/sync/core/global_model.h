// SPDX-License-Identifier: Apache-2.0
// GlobalModel: the layout, codecs and versions of the run's weights. The values are in sync/jobs.
#pragma once

#include <optional>
#include <vector>

#include "yeto/sync/core/events.h"

namespace yeto::sync {

struct GlobalModel {
  std::optional<Layout> layout;
  bool has_codecs = false;
  CodecId push_codec = CodecId::kF32;
  CodecId broadcast_codec = CodecId::kF32;
  bool initialised = false;             // From then on, no donor replaces the layout or the values.
  std::vector<std::uint64_t> versions;  // By fragment.
  std::vector<Fork> forks;
  std::uint64_t global_step = 0;
  bool weights_only = false;                       // A lone island has stored no optimizer state.
  std::optional<wire::IslandState> newer_weights;  // See CutUpload.

  // Does nothing if the codecs are chosen already.
  void choose_codecs(const CoreOptions& options, std::uint64_t values);
  void set_layout(const CoreOptions& options, Layout run_layout);
  void restore(Restored restored, std::uint64_t term);

  std::uint32_t fragments() const { return static_cast<std::uint32_t>(versions.size()); }
  std::uint64_t push_bytes(std::uint32_t fragment) const;
  // The step and the versions of the run's result, which `newer_weights` can put ahead.
  std::uint64_t weights_step() const { return newer_weights ? newer_weights->step : global_step; }
  std::vector<std::uint64_t> weights_versions() const {
    return newer_weights ? std::vector{newer_weights->step} : versions;
  }
  // The versions up to which these fragments of an island are still valid: the lowest fork point
  // since the oldest of their terms.
  std::vector<std::uint64_t> valid_versions(const std::vector<wire::Held>& held) const;
};

}  // namespace yeto::sync
