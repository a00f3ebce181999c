// SPDX-License-Identifier: Apache-2.0
#include "yeto/fleet/relay/desk.h"

#include <algorithm>
#include <utility>

#include "yeto/base/digest.h"
#include "yeto/base/files.h"
#include "yeto/base/log.h"
#include "yeto/base/rng.h"
#include "yeto/base/words.h"
#include "yeto/fleet/relay/files.h"
#include "yeto/fleet/relay/kernel_transfer.h"
#include "yeto/fleet/relay/renewed_login.h"
#include "yeto/fleet/run/bucket_places.h"
#include "yeto/fleet/run/observed.h"
#include "yeto/fleet/run/registry.h"
#include "yeto/fleet/spec/preemption.h"
#include "yeto/net/connection.h"
#include "yeto/wire/identity.h"

namespace yeto::fleet {
namespace {

namespace fs = std::filesystem;

constexpr Nanos kSeatLapse = 60 * kSecond;
constexpr Nanos kLostAfter = 20 * kSecond;
constexpr std::uint64_t kLogBytesMax = std::uint64_t{512}
                                       << 20;  // of one node; the rest is dropped

tl::unexpected<Error> not_allowed(const Request& request) {
  return fail(ErrorCode::kRefused, strf("this certificate is not authorized for {:.20} {:.200}",
                                        request.method, request.name));
}

bool is_there(const fs::path& file) {
  std::error_code problem;
  return fs::exists(file, problem);
}

// The record of an enrolment has this line, and then the certificate.
std::string key_line(const std::string& public_key) {
  return hex(sha256(as_bytes_view(public_key))) + "\n";
}

fs::path return_record(const RunPaths& paths, NodePlace node) {
  return paths.used_ticket("return-" + node.text());
}

bool is_input(const std::string& name) {
  return is_plain_name(name) &&
         (name.starts_with("inputs/") || name.starts_with("parent/") || name.starts_with("code/") ||
          name == "run.json" || name == "lineage.json");
}

bool is_version(SavedFolder::Kind kind) {
  return kind == SavedFolder::Kind::kVersion ||
         std::ranges::count(SavedFolder::kBestKinds, kind) > 0;
}

// Every cloud's tools keep their credentials in a hidden file or folder.
bool is_below_home(const std::string& name) {
  return name.starts_with('.') && name.find("..") == std::string::npos;
}

// `sent` has what a node has added to its island's `metrics`, and a new head lacks it. It notes
// that by an empty file. The node then starts again, and its first lines show where its part
// begins.
Status recover_sent_metrics(const Request& request, const fs::path& sent, const fs::path& metrics) {
  if (request.offset > 0) {
    return append_to(sent, "");
  }
  if (!is_there(sent) || request.bytes.empty()) {
    return Unit{};
  }
  const std::string text = read_text_file(metrics).value_or("");
  std::string_view rest = text;
  while (!rest.starts_with(request.bytes) && !request.bytes.starts_with(rest)) {
    rest.remove_prefix(std::min(rest.find('\n'), rest.size() - 1) + 1);
  }
  return append_to(sent, rest);
}

// The file gets its name with the last chunk.
Status receive_file(const fs::path& file, const Request& request) {
  const fs::path part = file.string() + ".part";
  if (request.offset > 0 && request.offset != size_of(part)) {
    return fail(ErrorCode::kProtocol, "a part of the file is missing", request.name);
  }
  YETO_TRY(request.offset == 0 ? put_file(part, request.bytes, 0600)
                               : append_to(part, request.bytes));
  return request.last ? move_file(part, file) : Unit{};
}

// The size is 0 until another run takes the machine. A node that reads past the end has it all.
Result<Reply> next_boot(const RunPaths& paths, NodePlace node, std::uint64_t offset) {
  Reply out{.size = size_of(paths.next_boot(node.seat))};
  if (offset < out.size) {
    YETO_ASSIGN(out.bytes, read_chunk(paths.next_boot(node.seat), offset));
  } else if (out.size > 0) {
    YETO_TRY(put_file(paths.kept() / (node.text() + ".done"), "\n"));
  }
  return out;
}

}  // namespace

Desk::Desk(RunPaths paths, const RunRecord& record, SpecOf spec_of)
    : paths_(std::move(paths)),
      run_id_(record.run_id),
      slots_(static_cast<int>(record.islands.size())),
      seats_(record.seats()),
      // The head of a run with a bucket has a small disk.
      cuts_kept_(bucket_places_of(record) ? 1 : record.run_spec().saving.snapshots_kept),
      versions_kept_(record.run_spec().saving.versions_kept),
      id_((random_u64() >> 12) + 1),
      spec_of_(std::move(spec_of)) {}

Result<Reply> Desk::answer(std::span<const std::string> uris, const Request& request) {
  if (std::ranges::count(uris, wire::identity_of(run_id_, wire::Role::kController, wire::kNoSeat)) >
      0) {
    return answer_owner(request);
  }
  const MutexLock lock(mutex_);
  if (board_.paused) {
    return fail(ErrorCode::kIo, "the head node is checking that it has not been replaced");
  }
  if (const auto node = place_of(uris, run_id_, "node")) {
    return answer_node(*node, request);
  }
  const auto ticket = place_of(uris, run_id_, "ticket");
  if (ticket && request.method == "enrol") {
    return enrol(*ticket, request.bytes);
  }
  if (ticket && ticket->seat == kAnySeat && request.method == "spec" &&
      !is_there(paths_.used_ticket(ticket->text()))) {
    YETO_ASSIGN(const NodePlace place, free_seat());
    return spec(place, request);
  }
  return not_allowed(request);
}

Result<Reply> Desk::answer_owner(const Request& request) {
  launcher_heard_ = monotonic_now();
  const bool open = is_plain_name(request.name) && !request.name.starts_with("security");
  if (request.method == "list" && (open || request.name.empty())) {
    return Reply{.files = open ? files_in(paths_.root, paths_.root / request.name)
                               : shown_files(paths_)};
  }
  if (request.method == "get" && open) {
    return get(request);
  }
  if (const auto method = FolderMethod::parse(request.method); method && !method->is_upload()) {
    const MutexLock lock(mutex_);
    return transfer(kLauncher, std::atoi(request.name.c_str()), method->kind, request);
  }
  if (request.method == "lease") {
    if (!request.bytes.empty()) {  // With a full disk, the head asks the islands' hosts instead.
      static_cast<void>(write_file_atomic(paths_.head_lease(), request.bytes));
    }
    return Reply{.orders = {.time = wall_now()}};
  }
  if (request.method == "stop") {
    YETO_TRY(write_file_atomic(paths_.stop(), request.bytes));
  } else if (request.method == "put-kept" && open) {
    YETO_TRY(receive_file(paths_.kept() / request.name, request));
  } else if (request.method == "login") {
    YETO_TRY(add_to_renewed_login(paths_, request.bytes));
  } else if (request.method == "login-file" && is_below_home(request.name)) {
    YETO_TRY(put_file(fs::path(variable("HOME")) / request.name, request.bytes, 0600));
  } else if (request.method == "down") {
    down_ = true;
  } else if (request.method == "fetched") {
    result_is_fetched_ = true;
  } else {
    return not_allowed(request);
  }
  return Reply{};
}

Result<Reply> Desk::answer_node(NodePlace node, const Request& request) {
  if (node.seat >= slots_ && request.method == "enrol") {
    return enrol_again(node, request.bytes);
  }
  if (node.seat >= slots_ && request.method == "spec" && !holds_seat(node) &&
      !is_there(return_record(paths_, node))) {
    YETO_ASSIGN(const NodePlace place, free_seat());
    return spec(place, request);
  }
  if (!holds_seat(node)) {
    return fail(ErrorCode::kRefused,
                strf("attempt {} of island {} has ended", node.attempt, node.seat));
  }
  if (request.method == "beat") {
    return beat(node, request.beat);
  }
  if (request.method == "spec") {
    return spec(node, request);
  }
  if (request.method == "probe") {
    return Reply{.bytes = std::string(std::min<std::uint64_t>(request.offset, kChunkBytes), 'p')};
  }
  if (request.method == "renew" && (node.seat < slots_ || is_taken(node.seat))) {
    YETO_ASSIGN(std::string certificate, issue_node(paths_, run_id_, node, request.bytes));
    return Reply{.bytes = std::move(certificate)};
  }
  if (request.method == "put") {
    if (request.name.starts_with("adapter/") || request.name.starts_with("model/")) {
      folder_traffic_[node.seat].first += static_cast<double>(request.bytes.size());
    }
    return put(node, request);
  }
  if (const auto method = FolderMethod::parse(request.method);
      method && node.rank == 0 &&
      (node.seat < slots_ || (slots_ == 0 && is_version(method->kind)))) {
    if (request.method == "cut-find" && board_.seats.at(node.seat).awaits_cut) {
      return fail(ErrorCode::kIo, "the newest snapshot is still coming from the control store");
    }
    if (method->kind == SavedFolder::Kind::kCheckpoint && method->is_upload() &&
        !board_.collects_state) {
      return fail(ErrorCode::kIo, "the syncer has started, so its checkpoint cannot be replaced");
    }
    return transfer(node.seat, node.seat, method->kind, request);
  }
  if (request.method == "kernels-get" && node.seat < slots_) {
    return kernel_archive_at(paths_.island(node.seat) / "kernels", request.offset);
  }
  if (request.method == "kernels-put" && node.seat < slots_) {
    keep_kernel_archive(paths_.island(node.seat) / "kernels", request);
    return Reply{};
  }
  if (request.method == "next-boot") {
    return next_boot(paths_, node, request.offset);
  }
  if (request.method == "get-many") {
    return get_many(request);
  }
  return request.method == "get" && is_input(request.name) ? get(request) : not_allowed(request);
}

// Each use of a ticket is bound to its first key, so that who has lost the answer can ask again.
Result<Reply> Desk::enrol(NodePlace ticket, const std::string& public_key) {
  const std::string digest = key_line(public_key);
  NodePlace use = ticket;
  for (use.rank = ticket.seat == kAnySeat ? 0 : ticket.rank; use.rank <= ticket.rank; ++use.rank) {
    const Result<std::string> used = read_text_file(paths_.used_ticket(use.text()));
    if (!used) {
      break;
    }
    if (used->starts_with(digest)) {
      return Reply{.bytes = used->substr(digest.size())};
    }
  }
  if (use.rank > ticket.rank) {
    log(LogLevel::kWarn, "relay", "ticket {} was reused by another machine", ticket.text());
    return fail(ErrorCode::kTicket, "the ticket has already been used", "",
                "get a new one with: yeto join RUN --issue");
  }
  NodePlace node = ticket;
  if (ticket.seat == kAnySeat) {
    YETO_ASSIGN(node, free_seat());
  } else if (!holds_seat(node)) {
    return fail(ErrorCode::kTicket, "the ticket is for an attempt that has ended");
  }
  return admit(node, public_key, paths_.used_ticket(use.text()));
}

// A machine of `yeto join` returns with its own certificate, which proves that it has the key. Each
// attempt has one successor, so one use of a ticket never holds two seats.
Result<Reply> Desk::enrol_again(NodePlace node, const std::string& public_key) {
  const Result<std::string> used = read_text_file(return_record(paths_, node));
  if (!used) {
    YETO_ASSIGN(const NodePlace place, next_place(node));
    return admit(place, public_key, return_record(paths_, node));
  }
  if (const std::string digest = key_line(public_key); used->starts_with(digest)) {
    return Reply{.bytes = used->substr(digest.size())};
  }
  return fail(ErrorCode::kTicket, "another machine has returned with this machine's key", "",
              "join with a new ticket and another --workdir");
}

Result<NodePlace> Desk::next_place(NodePlace node) const {
  if (holds_seat(node) && node.seat < seats_ && !board_.over) {
    return NodePlace{node.seat, node.attempt + 1, 0};
  }
  return free_seat();
}

Result<Reply> Desk::admit(NodePlace node, const std::string& public_key, const fs::path& record) {
  YETO_ASSIGN(std::string certificate, issue_node(paths_, run_id_, node, public_key));
  YETO_TRY(put_file(record, key_line(public_key) + certificate));
  YETO_TRY(append_to(paths_.node_log(node.seat, node.attempt, node.rank), ""));
  if (node.seat >= slots_) {
    joined_[node.seat] = {.attempt = node.attempt, .at = monotonic_now()};
  }
  log(LogLevel::kInfo, "relay", "node {} has enrolled", node.text());
  return Reply{.bytes = std::move(certificate)};
}

// Of a seat of `yeto join`: each who has had it has left a log. -1 if nobody has.
int Desk::newest_attempt(int seat) const {
  int out = -1;
  while (is_there(paths_.node_log(seat, out + 1, 0))) {
    ++out;
  }
  return out;
}

bool Desk::is_taken(int seat) const {
  const auto found = joined_.find(seat);
  return found != joined_.end() && found->second.beat.exit < 0 &&
         monotonic_now() < found->second.at + kSeatLapse;
}

// Unused seats come first, since a machine that returns has its snapshot only for its own seat.
Result<NodePlace> Desk::free_seat() const {
  for (const bool must_be_unused : {true, false}) {
    for (int seat = slots_; seat < seats_ && !board_.over; ++seat) {
      if (!is_taken(seat) && (!must_be_unused || newest_attempt(seat) < 0)) {
        return NodePlace{seat, newest_attempt(seat) + 1, 0};
      }
    }
  }
  return fail(ErrorCode::kTicket, "the run has no room for another island", "",
              "the ticket is still valid; try again after an island has left");
}

bool Desk::holds_seat(NodePlace node) const {
  return node.seat >= slots_ ? node.attempt >= newest_attempt(node.seat)
                             : board_.seats.contains(node.seat) &&
                                   board_.seats.at(node.seat).attempt == node.attempt;
}

Result<Reply> Desk::spec(NodePlace node, const Request& request) const {
  Reply out;
  if (node.seat < slots_) {
    out.spec = spec_of_(node.seat, board_.seats.at(node.seat).slot);
  } else if (const FleetParse own = parse_fleet(request.name); own.errors.empty()) {
    out.spec = spec_of_(node.seat, own.fleet.slots.front());
    out.spec.secrets.clear();  // who joins has his own
    out.spec.uploads_versions = slots_ == 0;
  } else {
    return fail(ErrorCode::kRefused, own.errors.front().what);
  }
  std::vector<FileEntry>& inputs = out.spec.inputs;
  const auto known =
      static_cast<std::ptrdiff_t>(std::min<std::uint64_t>(request.offset, inputs.size()));
  inputs.erase(inputs.begin(), inputs.begin() + known);
  inputs.resize(std::min(inputs.size(), kInputsPerMessage));
  out.spec.rank = node.rank;
  if (out.spec.bucket.is_public) {
    RunFacts facts;
    read_training_losses(paths_.metrics(node.seat), facts);
    for (const double loss : facts.first_losses) {
      out.spec.bucket.first_losses += strf("{},", loss);
    }
  }
  if (node.rank > 0) {
    out.spec.rescue.secrets.clear();
  }
  out.orders.time = wall_now();
  return out;
}

Result<Reply> Desk::beat(NodePlace node, const Beat& beat) {
  beats_[node] = beat;
  masters_[node] = beat.master;
  if (node.seat >= slots_) {
    joined_[node.seat] = {node.attempt, beat, monotonic_now()};
  }
  if (beat.finish && node.seat < slots_) {
    const Result<StopRequest> before = read_stop(paths_);
    if (!before || before->mode == StopMode::kNoRelaunch) {
      YETO_TRY(write_stop(
          paths_, {"early-stop", StopMode::kFinish, strf("island {}", node.seat), "--early-stop"}));
    }
  }
  Reply out{.orders = {
                node.seat < slots_ ? board_.seats.at(node.seat).drain : board_.over, board_.epoch,
                wall_now(), endpoint_port(read_text_file(paths_.endpoint_json()).value_or("")),
                masters_[{node.seat, node.attempt, 0}], board_.signpost, id_, board_.collects_state,
                node.seat < slots_ ? board_.seats.at(node.seat).backup_every_s : 0,
                board_.limit_s}};
  out.orders.secrets_id = board_.secrets_id;
  out.orders.learner = node.seat < slots_ ? board_.seats.at(node.seat).learner : LearnerOrder{};
  if (board_.mapped_syncer && out.orders.syncer_port != 0) {
    out.orders.syncer_host = board_.mapped_syncer->host;
    out.orders.syncer_port = board_.mapped_syncer->port;
  }
  out.orders.shares_port = net::kHandsOver && node.seat >= slots_ && !board_.mapped_syncer;
  return out;
}

// Bytes count only at the file's end; the answer says where that is.
Result<Reply> Desk::put(NodePlace node, const Request& request) const {
  const std::string& name = request.name;
  const bool result = (name.starts_with("adapter/") || name.starts_with("model/") ||
                       name.starts_with("samples/")) &&
                      is_plain_name(name);
  if (name != "log" && name != "metrics" && name != "description" && !result) {
    return not_allowed(request);
  }
  const fs::path file = name == "log" ? paths_.node_log(node.seat, node.attempt, node.rank)
                                      : paths_.incoming() / node.text() / name;
  Reply taken{.size = request.offset + request.bytes.size()};
  const bool lines = name == "log" || name == "metrics";
  const bool again = request.last && request.offset > 0 && !is_there(file) &&
                     size_of(paths_.island(node.seat) / name) == taken.size;
  // Who has joined has no say in what is delivered, unless no other island can describe the model.
  const bool is_heeded = node.seat < slots_ || (slots_ == 0 && name == "description");
  if (lines ? size_of(file) >= kLogBytesMax : again || !is_heeded) {
    return taken;
  }
  if (name == "metrics" && size_of(file) == 0) {
    YETO_TRY(recover_sent_metrics(request, file, paths_.metrics(node.seat)));
  }
  if (request.offset != size_of(file)) {
    return Reply{.size = size_of(file)};
  }
  YETO_TRY(append_to(file, request.bytes));
  if (name == "metrics") {
    YETO_TRY(append_to(paths_.metrics(node.seat), request.bytes));
  } else if (request.last && result) {
    YETO_TRY(move_file(file, paths_.island(node.seat) / name));
  } else if (request.last && name == "description" && !is_there(paths_.description())) {
    YETO_TRY(move_file(file, paths_.description()));
  }
  return taken;
}

Result<Reply> Desk::get(const Request& request) const {
  YETO_ASSIGN(std::string bytes, read_chunk(paths_.root / request.name, request.offset));
  return Reply{.bytes = std::move(bytes)};
}

Result<Reply> Desk::get_many(const Request& request) const {
  if (static_cast<std::size_t>(std::ranges::count(request.bytes, '\n')) >= kInputsPerMessage) {
    return not_allowed(request);
  }
  Reply out;
  for (const std::string& name : split(request.bytes, '\n')) {
    if (!is_input(name)) {
      return not_allowed(request);
    }
    if (out.bytes.size() < kChunkBytes) {
      YETO_ASSIGN(const std::string bytes, read_chunk(paths_.root / name, 0));
      out.bytes += bytes;
    }
  }
  return out;
}

Result<Reply> Desk::transfer(int peer, int seat, SavedFolder::Kind kind, const Request& request) {
  const std::size_t kept = kind == SavedFolder::Kind::kVersion ? versions_kept_ : cuts_kept_;
  const auto [server, is_new] =
      transfers_.try_emplace({peer, seat, kind}, SavedFolder{kind, paths_, seat, kept},
                             peer == kLauncher ? "launcher" : strf("island-{}", peer));
  YETO_ASSIGN(Reply reply, server->second.answer(request));
  if (request.method.ends_with("-put")) {  // A repeated offer is no sign of progress.
    folder_traffic_[peer].first += static_cast<double>(request.bytes.size());
  }
  folder_traffic_[peer].second += static_cast<double>(reply.bytes.size());
  return reply;
}

std::map<int, std::pair<double, double>> Desk::take_folder_traffic() {
  const MutexLock lock(mutex_);
  return std::exchange(folder_traffic_, {});
}

void Desk::post(Board board) {
  const MutexLock lock(mutex_);
  board_ = std::move(board);
  std::erase_if(transfers_, [](const auto& entry) { return entry.second.is_abandoned(); });
}

std::map<NodePlace, Beat> Desk::take_beats() {
  const MutexLock lock(mutex_);
  return std::exchange(beats_, {});
}

std::vector<StoredIsland> Desk::joined_islands() const {
  const MutexLock lock(mutex_);
  std::vector<StoredIsland> out;
  for (const auto& [seat, heard] : joined_) {
    const Beat& beat = heard.beat;
    StoredIsland island{.id = seat, .attempt = heard.attempt, .restarts = beat.restarts};
    if (beat.exit == 0 || beat.exit == kExitPreempted) {
      island.state = "LEFT";
    } else if (beat.exit < 0 && monotonic_now() > heard.at + kLostAfter) {
      island.state = "LOST";
    } else {
      island.state = beat.exit > 0 ? "FAILED" : beat.restarts > 0 ? "RECOVERING" : "SETUP";
      island.failure = beat.failure;
      island.exit = beat.exit > 0 ? std::optional(beat.exit) : std::nullopt;
    }
    out.push_back(std::move(island));
  }
  return out;
}

std::vector<int> Desk::joined() const {
  const MutexLock lock(mutex_);
  std::vector<int> out;
  for (int seat = slots_; seat < seats_; ++seat) {
    if (is_taken(seat)) {
      out.push_back(seat);
    }
  }
  return out;
}

}  // namespace yeto::fleet
