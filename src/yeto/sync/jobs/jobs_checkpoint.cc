// SPDX-License-Identifier: Apache-2.0
// Snapshots of the values, and what a restart takes from a checkpoint.
#include <algorithm>
#include <utility>

#include "yeto/base/format.h"
#include "yeto/base/log.h"
#include "yeto/codec/codec.h"
#include "yeto/sync/jobs/jobs.h"
#include "yeto/wire/state.h"

namespace yeto::sync {

Status Jobs::check_checkpoint(const CoreState& state) const {
  if (!options_.checkpoint) {
    return fail(ErrorCode::kInternal, "a checkpoint without a place for it", "sync/jobs");
  }
  if (state.cut_upload) {
    return state.cut_upload->state_version ? check_checkpoint(without_cut_upload(state)) : Unit{};
  }
  YETO_TRY(check_all_loaded(state.versions.size()));
  for (std::size_t i = 0; i < states_.size(); ++i) {
    if (states_[i].version != state.versions[i]) {
      return fail(ErrorCode::kInternal,
                  strf("a checkpoint of version {} of values at version {}", state.versions[i],
                       states_[i].version),
                  strf("fragment {}", i));
    }
  }
  return Unit{};
}

Result<Snapshot> Jobs::snapshot(const CoreState& state) const {
  YETO_TRY(check_checkpoint(state));
  Snapshot out;
  out.layout = layout_;
  out.has_references = options_.state_in_bucket;
  out.manifest.run_id = options_.run_id;
  out.manifest.state = state;
  out.manifest.push_codec = push_codec_;
  out.manifest.broadcast_codec = codec_;
  out.manifest.exchange = options_.exchange;
  out.manifest.outer = options_.outer;
  out.manifest.correction = options_.correction;
  out.manifest.weights = options_.weights;
  out.manifest.fingerprint = layout_->fingerprint();
  out.manifest.settings = options_.settings;
  for (const State& fragment : states_) {
    out.fragments.push_back({fragment.version, fragment.values, fragment.momentum, fragment.shown,
                             fragment.commit, fragment.variance});
  }
  if (state.cut_upload) {
    YETO_CHECK(newer_weights_ && newer_weights_->step == state.global_step,
               "the core and the jobs agree on the newest weights");
    out.newer_weights = newer_weights_->values;
    out.fragments.resize(state.cut_upload->state_version ? 1 : 0);
  }
  return out;
}

std::uint64_t Jobs::part_values() const {
  return wire::part_values(layout_->values(), options_.state_in_bucket);
}

Result<checkpoint::FragmentValues> Jobs::read_kept(const checkpoint::Manifest& manifest,
                                                   const Layout& layout,
                                                   std::uint32_t fragment) const {
  if (!options_.state_in_bucket) {
    return checkpoint::read_fragment(*options_.checkpoint, manifest, layout, fragment);
  }
  checkpoint::FragmentValues out;
  out.values = checkpoint::reference_to(manifest.fragments.at(fragment));
  if (!manifest.moments.empty()) {
    out.momentum = checkpoint::reference_to(manifest.moments[0]);
    out.variance = checkpoint::reference_to(manifest.moments[1]);
  } else if (!manifest.state.weights_only) {
    out.momentum = out.variance = out.values;
  }
  return out;
}

Result<std::shared_ptr<Bytes>> Jobs::newest_weights(std::size_t fragment) {
  if (!newer_weights_) {
    return states_[fragment].values;
  }
  if (newer_weights_->values) {
    return newer_weights_->values;
  }
  const store::ObjectStore& store = *options_.checkpoint;
  YETO_ASSIGN(const std::optional<checkpoint::Manifest> manifest, checkpoint::read_manifest(store));
  if (!manifest || manifest->state.global_step != newer_weights_->step) {
    return fail(ErrorCode::kDamaged, "the checkpoint was removed or replaced", store.place());
  }
  YETO_ASSIGN(checkpoint::FragmentValues read, read_kept(*manifest, *layout_, 0));
  return std::make_shared<Bytes>(std::move(read.values));
}

Status Jobs::write(Snapshot snapshot) { return writer_.write(std::move(snapshot)); }

Status Jobs::checkpoint(const CoreState& state) {
  YETO_ASSIGN(Snapshot snapshot, this->snapshot(state));
  return write(std::move(snapshot));
}

void Jobs::copy_checkpoints(CheckpointCopy::Options options) {
  copy_ = std::make_unique<CheckpointCopy>(std::move(options));
  writer_.set_copy(copy_.get());
}

std::optional<CopyStatus> Jobs::copy_status() const {
  return copy_ == nullptr ? std::nullopt : std::optional(copy_->status());
}

bool Jobs::finish_copy(Nanos limit) { return copy_ == nullptr || copy_->finish(limit); }

// ---- restore
// --------------------------------------------------------------------------------------------------

Status Jobs::check_restored(const checkpoint::Manifest& manifest) const {
  const auto refuse = [&](std::string what, std::string hint) {
    return fail(ErrorCode::kConflict, std::move(what), options_.checkpoint->place(),
                std::move(hint));
  };
  if (manifest.run_id != options_.run_id) {
    return refuse(
        strf("the checkpoint belongs to run {}, not to {}", manifest.run_id, options_.run_id),
        "set --checkpoint to the folder of this run");
  }
  const bool lacks_optimizer =
      manifest.state.weights_only || (manifest.state.cut_upload && !manifest.whole_state);
  if (lacks_optimizer && !trains_alone(options_.exchange)) {
    return refuse(
        "the checkpoint has only weights: the state of this run's optimizer cannot move to the "
        "syncer",
        "resume it on one island, with --exchange none");
  }
  if (merges_weights(manifest.exchange) != merges_weights(options_.exchange)) {
    const char* const exchange = exchange_name(manifest.exchange);
    return refuse(strf("the checkpoint belongs to a run with --exchange {}", exchange),
                  strf("resume it with --exchange {}", exchange));
  }
  // A gradient run may move to a fleet with other links.
  if (merges_weights(options_.exchange) && options_.broadcast_codec &&
      *options_.broadcast_codec != manifest.broadcast_codec) {
    return refuse(strf("the checkpoint was made with the broadcast codec {}, not {}",
                       codec::codec_name(manifest.broadcast_codec),
                       codec::codec_name(*options_.broadcast_codec)),
                  "use the original --wire-dtype, or auto");
  }
  if (merges_weights(options_.exchange) && options_.push_codec &&
      *options_.push_codec != manifest.push_codec) {
    return refuse(
        strf("the checkpoint was made with the push codec {}, not {}",
             codec::codec_name(manifest.push_codec), codec::codec_name(*options_.push_codec)),
        "use the original --wire-dtype, or auto");
  }
  if (merges_weights(options_.exchange) && manifest.outer.kind != options_.outer.kind) {
    return refuse(strf("the checkpoint was made with the outer optimizer {}, not {}",
                       merge::outer_kind_name(manifest.outer.kind),
                       merge::outer_kind_name(options_.outer.kind)),
                  "use the original --outer");
  }
  const auto seed = manifest.settings.find("seed");
  const auto wanted = options_.settings.find("seed");
  if (seed != manifest.settings.end() && wanted != options_.settings.end() &&
      seed->second != wanted->second) {
    return refuse(
        strf("the run was started with the seed {}, not {}", seed->second, wanted->second),
        "use the original --seed");
  }
  return Unit{};
}

// What may change from one life to the next, but should not change unseen.
void Jobs::log_differences(const checkpoint::Manifest& manifest) const {
  const auto tell = [](std::string_view name, const std::string& before, const std::string& now) {
    if (before != now) {
      log(LogLevel::kWarn, "checkpoint", "{} was {} before the restart and is {} now", name, before,
          now);
    }
  };
  tell("outer lr", strf("{}", manifest.outer.lr), strf("{}", options_.outer.lr));
  tell("outer momentum", strf("{}", manifest.outer.momentum), strf("{}", options_.outer.momentum));
  tell("correction", std::string(merge::correction_name(manifest.correction)),
       std::string(merge::correction_name(options_.correction)));
  tell("weights", std::string(merge::weight_rule_name(manifest.weights)),
       std::string(merge::weight_rule_name(options_.weights)));
  for (const auto& [name, before] : manifest.settings) {
    const auto now = options_.settings.find(name);
    if (now != options_.settings.end()) {
      tell("--" + name, before, now->second);
    }
  }
}

Result<std::optional<Restored>> Jobs::restore() {
  if (!options_.checkpoint) {
    return std::optional<Restored>();
  }
  const store::ObjectStore& store = *options_.checkpoint;
  YETO_ASSIGN(std::optional<checkpoint::Manifest> manifest, checkpoint::read_manifest(store));
  if (!manifest) {
    return std::optional<Restored>();
  }
  YETO_TRY(check_restored(*manifest));
  log_differences(*manifest);
  YETO_ASSIGN(Layout layout, checkpoint::read_layout(store, *manifest));
  // Without merges, the pool would never use this memory again.
  const auto keep = [this](Bytes bytes) {
    return trains_alone(options_.exchange) ? std::make_shared<Bytes>(std::move(bytes))
                                           : pool_.keep(std::move(bytes));
  };
  const checkpoint::Manifest whole = checkpoint::whole_state_of(*manifest);
  std::vector<State> states(layout.fragments.size());
  for (std::uint32_t i = 0; i < whole.fragments.size(); ++i) {
    YETO_ASSIGN(checkpoint::FragmentValues read, read_kept(whole, layout, i));
    State& state = states[i];
    state.values = keep(std::move(read.values));
    state.momentum = keep(std::move(read.momentum));
    state.variance = keep(std::move(read.variance));
    state.shown =
        public_is_master(manifest->broadcast_codec) ? state.values : keep(std::move(read.shown));
    state.version = whole.state.versions[i];
    state.loaded = true;
  }
  use_layout(layout);
  codec_ = options_.broadcast_codec.value_or(manifest->broadcast_codec);
  push_codec_ = options_.push_codec.value_or(manifest->push_codec);
  for (State& state : states) {
    if (trains_alone(options_.exchange)) {
      state.shown = keep({});
    } else if (trains_alone(manifest->exchange) || codec_ != manifest->broadcast_codec) {
      YETO_ASSIGN(state.shown, make_public(state.values));
    }
  }
  states_ = std::move(states);
  if (manifest->state.cut_upload && trains_alone(options_.exchange)) {
    newer_weights_ = NewerWeights{manifest->state.global_step, nullptr};
  }
  in_use_ = true;
  Restored restored{std::move(layout), manifest->state, push_codec_, codec_};
  writer_.set_durable(std::move(*manifest));
  return std::optional<Restored>(std::move(restored));
}

}  // namespace yeto::sync
