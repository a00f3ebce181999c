// SPDX-License-Identifier: Apache-2.0
#include "yeto/sync/server/server_flags.h"
#include "yeto/migrate/flags.h"

#include <unistd.h>

#include <algorithm>
#include <charconv>
#include <cstdlib>
#include <iterator>
#include <set>
#include <thread>

#include "yeto/base/files.h"
#include "yeto/base/format.h"
#include "yeto/base/output_file.h"
#include "yeto/codec/codec.h"
#include "yeto/config/conditions.h"
#include "yeto/config/shared_rules.h"
#include "yeto/sync/jobs/checkpoint.h"

namespace yeto::sync {
namespace {

using config::error_at;
using config::FlagError;
using config::FlagValues;

bool is_run_id(const std::string& text) {
  return !text.empty() && text.size() <= 64 && std::all_of(text.begin(), text.end(), [](char c) {
    return (c >= 'a' && c <= 'z') || (c >= 'A' && c <= 'Z') || (c >= '0' && c <= '9') || c == '-' ||
           c == '_' || c == '.';
  });
}

// The machine's, or the limit of this container if that is less.
std::uint64_t memory_bytes() {
  auto bytes = static_cast<std::uint64_t>(::sysconf(_SC_PHYS_PAGES) * ::sysconf(_SC_PAGE_SIZE));
#ifdef __linux__
  for (const char* file :
       {"/sys/fs/cgroup/memory.max", "/sys/fs/cgroup/memory/memory.limit_in_bytes"}) {
    const std::uint64_t limit =
        std::strtoull(read_text_file(file).value_or("").c_str(), nullptr, 10);
    bytes = limit > 0 ? std::min(bytes, limit) : bytes;
  }
#endif
  return bytes;
}

void read_rounds(const FlagValues& flags, CoreOptions& core) {
  core.total_steps = static_cast<std::uint64_t>(flags.integer("total-steps"));
  core.ended_term = static_cast<std::uint64_t>(flags.integer("ended-term"));
  core.pipeline = static_cast<std::uint32_t>(flags.integer("pipeline"));
  core.sync_interval_steps = static_cast<std::uint32_t>(flags.integer("sync-interval-steps"));
  core.min_round = from_millis(flags.number("min-round-ms"));
  core.round_timeout = from_seconds(flags.number("round-timeout"));
  if (flags.text("grace-ms") != "auto") {
    core.grace_cap = from_millis(flags.number("grace-ms"));
  }
  core.merge_alpha = flags.number("merge-alpha");
  core.delta_blended = flags.text("delta-reference") == "blended";
  core.exchange = config::exchange_of(flags);
  core.lockstep = flags.on("lockstep");
  core.max_lag = static_cast<std::uint32_t>(flags.integer("max-lag"));
  core.memory = merges_weights(core.exchange) ? memory_bytes() : 0;
  const std::string quorum = flags.text("quorum");
  core.quorum_all = quorum == "all";
  if (quorum != "all" && quorum != "auto") {
    core.quorum = static_cast<std::uint32_t>(flags.integer("quorum"));
  }
}

// "0,2,5-7" as ascending seats; each item that is wrong is told with its place.
std::vector<Seat> read_seats(const FlagValues& flags, std::vector<FlagError>& errors) {
  const std::string text = flags.text("seats");
  constexpr std::uint32_t kHighest = 65535;
  std::set<Seat> seats;
  for (std::size_t from = 0; from <= text.size();) {
    const std::size_t to = std::min(text.find(',', from), text.size());
    const char* const end = text.data() + to;
    std::uint32_t first = 0;
    auto read = std::from_chars(text.data() + from, end, first);
    std::uint32_t last = first;
    if (read.ec == std::errc() && read.ptr != end && *read.ptr == '-') {
      read = std::from_chars(read.ptr + 1, end, last);
    }
    const auto tell = [&](ErrorCode code, std::string what) {
      errors.push_back(error_at(code, flags, "seats", std::move(what)));
      errors.back().offset = from;
      errors.back().length = std::max<std::size_t>(to - from, 1);
      return std::vector<Seat>{};
    };
    if (read.ec != std::errc() || read.ptr != end || first > last || last > kHighest) {
      return tell(ErrorCode::kType,
                  strf("--seats takes seats from 0 to {} and ranges, such as 0,2,5-7", kHighest));
    }
    for (Seat seat = first; seat <= last; ++seat) {
      if (!seats.insert(seat).second) {
        return tell(ErrorCode::kConflict, strf("--seats: seat {} is listed twice", seat));
      }
    }
    from = to + 1;
  }
  return {seats.begin(), seats.end()};
}

void read_fixed_roster(const FlagValues& flags, SyncerRequest& request) {
  CoreOptions& core = request.options.core;
  if (flags.text("roster") != "fixed") {
    for (const config::FlagName flag : config::FlagNames{"seats", "recover-timeout"}) {
      if (flags.given(flag)) {
        request.errors.push_back(error_at(ErrorCode::kConflict, flags, flag,
                                          strf("--{} requires --roster fixed", flag),
                                          strf("add --roster fixed, or remove --{}", flag)));
      }
    }
    return;
  }
  core.recover_timeout = from_seconds(flags.number("recover-timeout"));
  if (!flags.has("seats")) {
    for (Seat seat = 0; seat < core.learners; ++seat) {
      core.fixed_roster.push_back(seat);
    }
    return;
  }
  core.fixed_roster = read_seats(flags, request.errors);
  if (!core.fixed_roster.empty() && core.fixed_roster.size() != core.learners) {
    request.errors.push_back(error_at(
        ErrorCode::kConflict, flags, "seats",
        strf("--seats names {} seats, --learners {}", core.fixed_roster.size(), core.learners),
        "list as many seats as --learners"));
  }
}

void read_data_leases(const FlagValues& flags, SyncerRequest& request) {
  request.options.core.data_leases = flags.on("data-leases");
  request.options.core.epochs = flags.number("data-epochs");
  if (flags.has("data-epochs") && !flags.on("data-leases")) {
    request.errors.push_back(error_at(ErrorCode::kConflict, flags, "data-epochs",
                                      "--data-epochs requires --data-leases",
                                      "add --data-leases, or remove --data-epochs"));
  }
}

void read_roster(const FlagValues& flags, CoreOptions& core) {
  core.run_id = flags.text("run-id");
  core.learners = static_cast<std::uint32_t>(flags.integer("learners"));
  core.start_quorum = static_cast<std::uint32_t>(flags.integer("start-quorum"));
  core.start_timeout = from_seconds(flags.number("start-timeout"));
  core.lease = flags.integer("lease-ms") * kMillisecond;
  // Five beats in a lease, so that one late beat costs nobody his seat.
  core.heartbeat = std::min(core.heartbeat, core.lease / 5);
  core.final_timeout = from_seconds(flags.number("final-timeout"));
}

// Nothing for "auto".
std::optional<CodecId> chosen_codec(const std::string& name) {
  const Result<CodecId> found = codec::codec_from_name(name);
  return found ? std::optional(*found) : std::nullopt;
}

void read_values(const FlagValues& flags, ServerOptions& options) {
  CoreOptions& core = options.core;
  const std::string wire_dtype = flags.text("wire-dtype");
  core.push_codec = chosen_codec(migrate::kept_value(flags, "push-dtype", wire_dtype));
  core.broadcast_codec = chosen_codec(migrate::kept_value(flags, "bcast-dtype", wire_dtype));
  if (trains_alone(core.exchange)) {
    core.push_codec = core.broadcast_codec = CodecId::kF32;
    core.state_in_bucket =
        flags.has("checkpoint-copy") && std::getenv(checkpoint::kBucketVariable) != nullptr;
  } else if (exchanges_gradients(core.exchange)) {
    core.push_codec = core.push_codec.value_or(CodecId::kQ4);
    core.broadcast_codec = core.broadcast_codec.value_or(CodecId::kQ4);
  }
  const std::string durability = flags.text("durability");
  if (durability == "commit" || durability == "interval") {
    core.durability = durability == "commit" ? Durability::kCommit : Durability::kInterval;
  }
  core.checkpoint_every = from_seconds(flags.number("checkpoint-every"));
  // The table of flags lists exactly these names, so both look-ups succeed.
  options.outer = merge::OuterRule::of(*merge::outer_kind_from_name(flags.text("outer")));
  options.weights = *merge::weight_rule_from_name(flags.text("weights"));
  options.correction = *merge::correction_from_name(flags.text("correction"));
  if (flags.has("outer-lr")) {
    options.outer.lr = static_cast<float>(flags.number("outer-lr"));
  }
  if (flags.has("outer-momentum")) {
    options.outer.momentum = static_cast<float>(flags.number("outer-momentum"));
  }
  const std::int64_t threads = flags.integer("threads");
  options.threads = threads > 0
                        ? static_cast<int>(threads)
                        : std::max(1, static_cast<int>(std::thread::hardware_concurrency()));
}

void check_together(const FlagValues& flags, std::vector<FlagError>& errors) {
  if (!is_run_id(flags.text("run-id"))) {
    errors.push_back(error_at(ErrorCode::kType, flags, "run-id",
                              "a run ID has 1 to 64 characters of A-Z a-z 0-9 . _ -"));
  }
  if (flags.integer("start-quorum") > flags.integer("learners")) {
    errors.push_back(
        error_at(ErrorCode::kRange, flags, "start-quorum",
                 strf("--start-quorum is above --learners {}", flags.integer("learners"))));
  }
  if (config::trains_alone(flags) && flags.integer("learners") != 1) {
    errors.push_back(error_at(ErrorCode::kConflict, flags, "exchange",
                              "--exchange none is for a run on one island",
                              "use --learners 1, or --exchange gradients"));
  }
  std::ranges::move(config::merge_conflicts(flags), std::back_inserter(errors));
}

// The address of a flag; nothing if it is refused.
std::optional<net::Address> read_address(const FlagValues& flags, config::FlagName flag,
                                         std::vector<FlagError>& errors) {
  const Result<net::Address> address = net::parse_address(flags.text(flag));
  if (address) {
    return *address;
  }
  errors.push_back(error_at(address.error().code, flags, flag,
                            strf("--{}: {}", flag, address.error().what), address.error().hint));
  return std::nullopt;
}

// By what learners are known: the run token, or certificates.
void read_credentials(const FlagValues& flags, SyncerRequest& request) {
  std::vector<FlagError>& errors = request.errors;
  request.options.insecure = flags.on("insecure");
  if (const std::vector<FlagError> conflicts = config::tls_conflicts(flags); !conflicts.empty()) {
    errors.insert(errors.end(), conflicts.begin(), conflicts.end());
  } else if (config::uses_tls(flags)) {
    auto loaded =
        net::Tls::load({flags.text("tls-cert"), flags.text("tls-key"), flags.text("tls-ca")});
    if (loaded) {
      request.options.tls = std::move(*loaded);
    } else {
      errors.push_back(config::flag_error_of(loaded.error()));
    }
  } else if (!flags.has("token-file")) {
    errors.push_back(error_at(ErrorCode::kUsage, flags, "token-file", "--token-file is missing",
                              "add --token-file FILE, or --tls-cert, --tls-key and --tls-ca"));
    errors.back().why = "learners authenticate with the run token or with certificates";
  } else if (const auto token = read_token_file(flags.text("token-file"))) {
    request.options.run_token = *token;
  } else {
    errors.push_back(config::flag_error_of(token.error()));
  }
}

void read_http(const FlagValues& flags, SyncerRequest& request) {
  if (!flags.has("http")) {
    return;
  }
  request.options.http = read_address(flags, "http", request.errors);
  if (request.options.http && !net::is_loopback(*request.options.http)) {
    request.errors.push_back(error_at(
        ErrorCode::kPermission, flags, "http", "--http: status pages are served on loopback only",
        "use 127.0.0.1:PORT or [::1]:PORT; from another machine, forward that port (ssh -L)"));
  }
}

// The syncer replaces these files again and again, and reads some of them.
std::filesystem::path read_state_file(const FlagValues& flags, config::FlagName flag,
                                      SyncerRequest& request) {
  if (std::error_code problem; std::filesystem::is_other(flags.text(flag), problem)) {
    request.errors.push_back(error_at(ErrorCode::kConflict, flags, flag,
                                      strf("{} is a pipe or a device", flags.text(flag)),
                                      "name a regular file"));
  }
  return follow_links(flags.text(flag));
}

void read_wiring(const FlagValues& flags, SyncerRequest& request) {
  ServerOptions& options = request.options;
  options.bind = read_address(flags, "bind", request.errors).value_or(options.bind);
  read_credentials(flags, request);
  read_http(flags, request);
  request.checkpoint = flags.text("checkpoint");
  request.checkpoint_copy = flags.text("checkpoint-copy");
  options.resume = flags.on("resume");
  options.last_upgraded_term = migrate::last_upgraded_term(flags);
  options.endpoint = read_state_file(flags, "endpoint", request);
  options.status = read_state_file(flags, "status", request);
  options.tape = read_state_file(flags, "tape", request);
  options.description = read_state_file(flags, "description", request);
}

// The recipe of the run: what the checkpoint's manifest and the tape tell.
TextPairs settings_of(const FlagValues& flags) {
  TextPairs settings{{"learners", flags.text("learners")}};
  for (const config::FlagSpec& spec : config::flag_table()) {
    const bool recipe =
        spec.section != "wiring" && spec.section != "common" && spec.role != config::Role::kSecret;
    if (recipe && (spec.verbs & config::kSyncer) != 0 && flags.has(spec.name)) {
      settings.emplace_back(spec.name, flags.text(spec.name));
    }
  }
  return settings;
}

}  // namespace

SyncerRequest read_syncer_flags(std::span<const std::string> args) {
  SyncerRequest request;
  config::ParsedLine line = config::parse_line(config::kSyncer, args);
  request.help = line.help;
  request.errors = std::move(line.errors);
  if (request.help || !request.errors.empty()) {
    return request;
  }
  check_together(line.values, request.errors);
  read_roster(line.values, request.options.core);
  read_fixed_roster(line.values, request);
  read_data_leases(line.values, request);
  read_rounds(line.values, request.options.core);
  read_values(line.values, request.options);
  read_wiring(line.values, request);
  request.options.settings = settings_of(line.values);
  return request;
}

std::vector<std::string> limit_lines(const ServerOptions& options) {
  const CoreOptions& core = options.core;
  const auto of = [](Nanos time) { return strf("{:g} s", seconds(time)); };
  std::vector<std::string> lines = {
      strf("start {}, final acknowledgement {}, leave {}", of(core.start_timeout),
           of(core.final_timeout), of(options.leave_limit)),
      strf("the first round waits {} for islands to load, and a restart {} for them to reconnect",
           of(kFirstRoundPatience), of(restart_patience(core))),
      strf("round {}, shortest round {} ms, grace {}", of(core.round_timeout),
           core.min_round / kMillisecond,
           core.grace_cap ? strf("at most {} ms", *core.grace_cap / kMillisecond) : "auto"),
      strf("lease {} ms, heartbeat {} ms, stall at least 60 s or 10 step times",
           core.lease / kMillisecond, core.heartbeat / kMillisecond),
      strf("unauthenticated connections: {} at once, first frame {} bytes within {}, handshake "
           "included",
           options.max_unadmitted, wire::kMaxUnadmittedBytes, of(options.first_frame_timeout)),
      strf("checkpoint every {}, status every {}, watchdog {}", of(core.checkpoint_every),
           of(options.status_interval), of(options.watchdog_limit)),
      strf("late pushes up to {} merges", core.max_lag)};
  if (!core.fixed_roster.empty()) {
    lines.push_back(strf("fixed roster of {} seats, a lost one is awaited for {}",
                         core.fixed_roster.size(), of(core.recover_timeout)));
  }
  return lines;
}

}  // namespace yeto::sync
