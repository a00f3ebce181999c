// SPDX-License-Identifier: Apache-2.0
#include "yeto/fleet/run/commands.h"

#include <algorithm>
#include <system_error>

#include "yeto/artifact/draft.h"
#include "yeto/fleet/run/bucket_places.h"
#include "yeto/fleet/run/registry.h"
#include "yeto/fleet/run/ulid.h"

namespace yeto::fleet {
namespace {

void append(std::vector<std::string>& out, std::vector<std::string> more) {
  out.insert(out.end(), std::make_move_iterator(more.begin()), std::make_move_iterator(more.end()));
}

// By a certificate where other machines take part, else by a key.
std::vector<std::string> proof_of(const RunRecord& record, const RunPaths& paths,
                                  const std::string& who, const std::filesystem::path& key) {
  if (!record.has_nodes()) {
    return {"--token-file=" + key.string()};
  }
  return {"--tls-cert=" + paths.certificate(who).string(),
          "--tls-key=" + paths.private_key(who).string(),
          "--tls-ca=" + paths.certificate("ca").string()};
}

// Islands on this machine take its accelerators in their order. If the user has chosen the visible
// ones, they count within that choice.
std::vector<std::string> local_accelerator_env(const RunRecord& record, int seat) {
  const Slot& own = record.islands[static_cast<std::size_t>(seat)];
  const DeviceKind& device = slot_device(own);
  if (!device.accelerator && !record.run_spec().is_rl()) {
    return {};
  }
  int first = 0;
  for (int earlier = 0; earlier < seat; ++earlier) {
    const Slot& slot = record.islands[static_cast<std::size_t>(earlier)];
    const DeviceKind& other = slot_device(slot);
    const bool counts = device.accelerator ? other.name == device.name : other.accelerator;
    first += !record.offers.contains(earlier) && counts ? slot.count : 0;
  }
  const std::string name(device.visible_variable);
  const auto sets_it = [&](const std::string& one) { return one.starts_with(name + "="); };
  if (name.empty() || !variable(name).empty() ||
      std::ranges::any_of(record.run_spec().job.env, sets_it)) {
    return {strf("YETO_FIRST_CARD={}", first)};
  }
  std::string visible = strf("{}={}", name, first);
  for (int next = first + 1; next < first + own.count; ++next) {
    visible += strf(",{}", next);
  }
  return {visible, "YETO_FIRST_CARD=0"};
}

}  // namespace

constexpr std::uint16_t kHttpsPort = 443;

std::uint16_t relay_port(const RunRecord& record) {
  const auto named = net::parse_address(record.run_spec().head.public_address);
  return named && named->port == kHttpsPort ? kHttpsPort : listen_address(record).port + 1;
}

net::Address listen_address(const RunRecord& record) {
  if (const auto named = net::parse_address(record.run_spec().head.public_address)) {
    const bool v6 = named->host.find(':') != std::string::npos;
    return {net::is_loopback(*named) ? named->host
            : v6                     ? "::"
                                     : "0.0.0.0",
            static_cast<std::uint16_t>(named->port + (named->port == kHttpsPort ? 1 : 0))};
  }
  if (record.has_head()) {
    return {"0.0.0.0", 29400};
  }
  bool far = record.run_spec().fleet.external_islands > 0;
  for (const auto& [seat, offers] : record.offers) {
    far = far || std::ranges::any_of(
                     offers, [](const PricedSlot& one) { return one.slot.cloud != "local"; });
  }
  return {far ? "0.0.0.0" : "127.0.0.1", 0};
}

std::vector<std::string> syncer_argv(const RunRecord& record, const RunPaths& paths, bool resume) {
  std::vector<std::string> out = record.programs.syncer;
  int awaited = 0;
  for (int seat = 0; const Slot& slot : record.islands) {
    awaited += record.spec(seat++).trains() && !slot.has("optional") ? 1 : 0;
  }
  append(out, proof_of(record, paths, "syncer", paths.run_token()));
  append(
      out,
      {"--bind=" + listen_address(record).text(), "--run-id=" + record.run_id,
       strf("--learners={}", std::max(1, awaited)), "--checkpoint=" + paths.checkpoint().string(),
       "--endpoint=" + paths.endpoint_json().string(), "--status=" + paths.status_json().string(),
       "--tape=" + paths.tape().string(), "--description=" + paths.description().string()});
  append(out, syncer_flags(record.flags));
  // A fixed roster waits for a lost island as long as the controller tries to bring it back.
  if (record.run_spec().fleet.fixed_roster) {
    // A new machine also loads the model. That much longer wait needs a controller that ends the
    // run by itself when it gives an island up.
    const CoreConfig core = core_config(record);
    const bool loads = !record.offers.empty() && core.islands_min >= record.trainer_seats();
    const double wait_s = seconds(core.recover_timeout + (loads ? core.setup_timeout : 0));
    out.push_back(
        strf("--recover-timeout={}", record.slurm_offers().empty() ? std::min(wait_s, 1e6) : 1e6));
  }
  if (resume && record.ended_term > 0) {
    out.push_back(strf("--ended-term={}", record.ended_term));
  }
  if (resume) {
    out.emplace_back("--resume");
  }
  return out;
}

std::vector<std::string> island_argv(const RunRecord& record, const RunPaths& paths, int seat) {
  std::vector<std::string> out = record.programs.learner;
  const IslandSpec spec = record.spec(seat);
  if (spec.program != IslandSpec{}.program) {
    out.resize(1);
    append(out, spec.program);
  }
  if (!spec.python.empty()) {
    out.front() = spec.python;
  }
  append(out, island_flags(record, paths, seat, record.islands[static_cast<std::size_t>(seat)]));
  return out;
}

std::vector<std::string> island_flags(const RunRecord& record, const RunPaths& paths, int seat,
                                      const Slot& slot) {
  const IslandSpec spec = record.spec(seat);
  std::vector<std::string> out = learner_flags(flags_on(record, seat, slot));
  if (spec.trains()) {
    out.push_back("--syncer=@" + paths.endpoint_json().string());
  }
  append(out, {"--run-id=" + record.run_id, strf("--seat={}", seat),
               strf("--seats={}", record.counted_trainers())});
  if (spec.trains()) {
    append(out, proof_of(record, paths, strf("seat-{}", seat), paths.seat_key(seat)));
  } else if (record.run_spec().is_rl() && record.trainer_seats() > 1 && !spec.teaches()) {
    const auto groups = rollout_groups(record);
    const auto own = std::ranges::find_if(
        groups, [&](const auto& group) { return std::ranges::count(group, seat) > 0; });
    out.push_back(strf("--rl-trainer-seat={}", own - groups.begin()));
  }
  append(out, {"--run-dir=" + paths.root.string(), "--out-dir=" + paths.island(seat).string()});
  if (!spec.device_on(slot).accelerator) {
    out.push_back(strf("--threads={}", slot.nodes * island_threads(record, slot, spec)));
  }
  return out;
}

std::vector<std::string> island_env(const RunRecord& record, const Slot& slot,
                                    const IslandSpec& spec) {
  std::vector<std::string> out = record.run_spec().job.env;
  if (!spec.device_on(slot).accelerator) {
    out.push_back(strf("OMP_NUM_THREADS={}", island_threads(record, slot, spec)));
  }
  append(out, {"PYTHONUNBUFFERED=1", "TOKENIZERS_PARALLELISM=false", "YETO_LOG_TIMES=1"});
  append(out, bucket_env(record));
  if (record.uploads_result()) {
    out.emplace_back("YETO_UPLOADS_RESULT=1");
  }
  out.push_back(strf("YETO_RECOVER_TIMEOUT={}", seconds(core_config(record).recover_timeout)));
  out.push_back(strf("YETO_STALL_TIMEOUT={}", seconds(record.run_spec().timeouts.stall)));
  return out;
}

std::vector<std::string> seat_env(const RunRecord& record, const RunPaths& paths, int seat) {
  std::vector<std::string> out;
  if (record.run_spec().is_rl()) {
    out.push_back("YETO_RL_CODE=" + paths.code().string());
  }
  if (seat < std::ssize(record.islands) && !record.offers.contains(seat)) {
    append(out, local_accelerator_env(record, seat));
  }
  return out;
}

std::vector<std::string> export_argv(const RunRecord& record, const RunPaths& paths) {
  // A head that has come after the syncer's end has no checkpoint of its own. For RL and for a
  // run with a bucket, the export itself searches the run's stores.
  std::error_code problem;
  const RunSpec spec = record.run_spec();
  const bool uses_copy = spec.places.checkpoint_copy && !bucket_places_of(record) &&
                         !spec.is_rl() && std::filesystem::is_empty(paths.checkpoint(), problem);
  const std::string from = uses_copy ? spec.places.checkpoint_copy.text() : paths.root.string();
  std::vector<std::string> out = record.programs.exporter;
  append(out, {"--checkpoint=" + from, "--out=" + paths.exported().string()});
  return out;
}

std::vector<std::string> finish_argv(const RunRecord& record, const RunPaths& paths,
                                     StopMode mode) {
  std::vector<std::string> out = record.programs.finish;
  append(out, {"--endpoint=" + paths.endpoint_json().string(),
               strf("--mode={}", stop_mode_name(mode)), "--reason=stop-run"});
  append(out, proof_of(record, paths, "controller", paths.run_token()));
  return out;
}

std::vector<std::string> plot_argv(const RunRecord& record, const RunPaths& paths,
                                   const std::filesystem::path& out_dir) {
  std::vector<std::string> out = record.programs.plot;
  append(out, {"--tape", paths.tape().string(), "--metrics"});
  const int islands = paths.island_folders(record.seats());
  for (int seat = 0; seat < islands; ++seat) {
    std::error_code problem;
    const std::filesystem::path metrics = paths.metrics(seat);
    if (std::filesystem::exists(metrics, problem)) {
      out.push_back(metrics.string());
    }
  }
  append(out, {"--out", out_dir.string()});
  return out;
}

std::vector<std::string> send_argv(const RunRecord& record, const RunPaths& paths) {
  std::vector<std::string> out = record.programs.send;
  if (const auto places = bucket_places_of(record);
      places && places->result != record.output &&
      !artifact::missing_weights(paths.artifacts()).empty()) {
    append(out, {paths.artifacts().string(), places->result, "--fetch"});
    return out;
  }
  append(out, {paths.artifacts().string(), record.output});
  if (record.run_spec().places.hub_public) {
    out.emplace_back("--hf-public");
  }
  if (record.run_spec().places.hub_replace) {
    out.emplace_back("--hf-replace");
  }
  return out;
}

std::string process_token(const RunRecord& record, int who, int attempt) {
  const std::string base = machine_prefix(record.name, record.run_id);
  return who == kSyncerSeat ? strf("{}-syncer-a{}", base, attempt)
                            : strf("{}-l{}-a{}", base, who, attempt);
}

}  // namespace yeto::fleet
