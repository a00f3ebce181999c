// SPDX-License-Identifier: Apache-2.0
#include <algorithm>
#include <cmath>

#include "yeto/base/files.h"
#include "yeto/base/format.h"
#include "yeto/base/json_text.h"
#include "yeto/fleet/run/json_fields_impl.h"
#include "yeto/fleet/run/observed.h"

namespace yeto::fleet {
namespace {

SeatStatus seat_of(const Json& json) {
  SeatStatus out;
  out.seat = whole_number<int>(member(json, "seat")).value_or(-1);
  out.at_limit = json.value("at_limit", Json()) == Json(true);
  if (const Json& id = member(json, "incarnation"); !id.is_null()) {
    out.incarnation = id.is_string() ? id.get<std::string>() : id.dump();
  }
  YETO_TAKE_FIELDS(json, out, state, phase, slow, local_step, tokens, tokens_now, version_lag,
                   pushes, bytes_pushed, bytes_received, participation, heartbeat_age_s,
                   interval_steps);
  return out;
}

std::uint64_t bytes_below(const std::filesystem::path& folder) {
  std::uint64_t out = 0;
  std::error_code problem;  // Files come and go while they are counted.
  for (std::filesystem::recursive_directory_iterator at(folder, problem), end; at != end;
       at.increment(problem)) {
    const std::uint64_t size = at->file_size(problem);
    out += problem ? 0 : size;
  }
  return out;
}

}  // namespace

std::string disk_shortage(const RunPaths& paths) {
  using Entries = std::filesystem::directory_iterator;
  constexpr std::uint64_t kLogBytes = 1 << 20;
  std::uint64_t needed = kLogBytes + bytes_below(paths.checkpoint());
  std::error_code problem;
  for (const auto& island : Entries(paths.island(0).parent_path(), problem)) {
    std::uint64_t largest = 0;
    for (const auto& snapshot : Entries(island.path() / "snapshots", problem)) {
      largest = std::max(largest, bytes_below(snapshot.path()));
    }
    needed += largest;
  }
  const std::uint64_t free = std::filesystem::space(paths.root, problem).available;
  return problem || free >= needed
             ? ""
             : strf(
                   "the disk of {} is full: the next checkpoint and snapshots need {}, but {} is "
                   "free",
                   paths.root.string(), human_bytes(static_cast<double>(needed)),
                   human_bytes(static_cast<double>(free)));
}

Result<SyncerStatus> read_syncer_status(const std::filesystem::path& path) {
  YETO_ASSIGN(const std::string body, read_json_text(path, std::size_t{1} << 26));
  const Json json = try_parse_json(body);
  if (!json.is_object()) {
    return fail(ErrorCode::kDamaged, "the file is not a JSON object", path.string());
  }
  SyncerStatus out;
  YETO_TAKE_FIELDS(json, out, phase, global_step, durable_step, total_steps, run_tokens, exit,
                   error);
  for (const Json& fragment : member(json, "fragments")) {
    out.weight_bytes += 4 * whole_number<std::uint64_t>(member(fragment, "values")).value_or(0);
  }
  out.pid = whole_number<std::int64_t>(member(json, "pid")).value_or(0);
  out.updated_at = number_in(json, "updated_at").value_or(0);
  out.initial_upload = text_in(json, "initial_upload");
  out.copy_error = text_in(member(json, "checkpoint_copy"), "error");
  out.copied_step =
      whole_number<std::int64_t>(member(member(json, "checkpoint_copy"), "global_step"));
  const Json& upload = member(json, "state_upload");
  out.state_bytes = whole_number<std::uint64_t>(member(upload, "bytes")).value_or(0);
  out.state_upload_s = number_in(upload, "seconds");
  if (const Json& it = member(json, "gradients"); it.is_object()) {
    YETO_TAKE_FIELDS(it, out.gradients.emplace(), batch, stale_share, step_s, round_trip_s,
                     limited_by);
  }
  const Json& seats = member(json, "seats");
  for (const Json& seat : seats) {
    if (seats.is_array() && seat.is_object()) {
      out.seats.push_back(seat_of(seat));
    }
  }
  return out;
}

event::Report report_of(const SyncerStatus& status) {
  event::Report out;
  out.phase = status.phase;
  out.weight_bytes = status.weight_bytes;
  out.global_step = status.global_step.value_or(0);
  out.durable = status.durable_step == status.global_step;
  for (const SeatStatus& seat : status.seats) {
    const bool silent = seat.state == "suspended" || seat.state == "lost";
    out.seats.push_back(SeatReport{.seat = seat.seat,
                                   .joined = !seat.state.empty() && seat.state != "joining",
                                   .live = !silent && seat.state != "joining",
                                   .phase = seat.phase,
                                   .incarnation = seat.incarnation,
                                   .local_step = seat.local_step.value_or(0),
                                   .at_limit = seat.at_limit,
                                   .joining = seat.state == "joining",
                                   .left = seat.state == "left",
                                   .bytes_pushed = seat.bytes_pushed.value_or(0)});
  }
  return out;
}

std::optional<BetterVersion> read_better_version(const std::filesystem::path& summary) {
  const Json json = try_parse_json(read_text_file(summary).value_or(""));
  const std::optional<double> best = number_in(json, "heldout_loss_best");
  const std::optional<double> delivered = number_in(json, "heldout_loss_after");
  if (!best || !delivered || *delivered - *best <= 0.01 * std::abs(*delivered)) {
    return std::nullopt;
  }
  return BetterVersion{*best, *delivered};
}

}  // namespace yeto::fleet
