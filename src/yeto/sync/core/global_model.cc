// SPDX-License-Identifier: Apache-2.0
#include "yeto/sync/core/global_model.h"

#include <algorithm>
#include <utility>

#include "yeto/sync/broadcast/broadcast.h"

namespace yeto::sync {

CoreState without_cut_upload(CoreState state) {
  if (const std::optional<CutUpload> cut = std::exchange(state.cut_upload, std::nullopt)) {
    state.global_step = cut->state_step;
    state.versions = {cut->state_version.value_or(0)};
    state.note = cut->state_note;
  }
  return state;
}

void GlobalModel::choose_codecs(const CoreOptions& options, std::uint64_t values) {
  if (!std::exchange(has_codecs, true)) {
    push_codec = options.push_codec.value_or(automatic_codec(values));
    broadcast_codec = options.broadcast_codec.value_or(automatic_codec(values));
  }
}

void GlobalModel::set_layout(const CoreOptions& options, Layout run_layout) {
  layout = std::move(run_layout);
  versions.assign(layout->fragments.size(), 0);
  choose_codecs(options, layout->values());
}

void GlobalModel::restore(Restored restored, std::uint64_t term) {
  CoreState state = without_cut_upload(std::move(restored.state));
  layout = std::move(restored.layout);
  has_codecs = initialised = true;
  push_codec = restored.push_codec;
  broadcast_codec = restored.broadcast_codec;
  versions = std::move(state.versions);
  forks = std::move(state.forks);
  forks.push_back({term, versions});
  global_step = state.global_step;
  weights_only = state.weights_only;
}

std::uint64_t GlobalModel::push_bytes(std::uint32_t fragment) const {
  return transfer_bytes(push_codec, layout->fragments[fragment].values);
}

std::vector<std::uint64_t> GlobalModel::valid_versions(const std::vector<wire::Held>& held) const {
  std::vector<std::uint64_t> valid = versions;
  for (const Fork& fork : forks) {
    const auto is_older = [&](const wire::Held& it) { return it.term != 0 && it.term < fork.term; };
    if (std::ranges::none_of(held, is_older)) {
      continue;
    }
    for (std::size_t i = 0; i < valid.size() && i < fork.versions.size(); ++i) {
      valid[i] = std::min(valid[i], fork.versions[i]);
    }
  }
  return valid;
}

}  // namespace yeto::sync
