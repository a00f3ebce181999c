// SPDX-License-Identifier: Apache-2.0
#include "yeto/fleet/node/node.h"

#include <poll.h>

#include <csignal>
#include <cstdio>
#include <set>

#include "yeto/base/capture.h"
#include "yeto/base/digest.h"
#include "yeto/base/files.h"
#include "yeto/base/process.h"
#include "yeto/base/terminal.h"
#include "yeto/base/transfer_time.h"
#include "yeto/base/words.h"
#include "yeto/config/secrets.h"
#include "yeto/fleet/node/cut_uploader.h"
#include "yeto/fleet/node/hardware.h"
#include "yeto/fleet/node/neighbours.h"
#include "yeto/fleet/providers/local.h"
#include "yeto/fleet/relay/best_transfer.h"
#include "yeto/fleet/relay/files.h"
#include "yeto/fleet/relay/kernel_transfer.h"
#include "yeto/fleet/relay/relay.h"
#include "yeto/fleet/run/delivery.h"
#include "yeto/fleet/run/registry.h"
#include "yeto/fleet/spec/slurm_options.h"
#include "yeto/net/authority.h"

namespace yeto::fleet {
namespace {

namespace fs = std::filesystem;

constexpr Nanos kBeat = kSecond;
constexpr Nanos kNoticePoll = 5 * kSecond;
constexpr Nanos kSignpostPoll = 15 * kSecond;
constexpr Nanos kRenewal = kNodeCertificateS * kSecond / 24;  // so that it outlasts a long outage
constexpr Nanos kDrain = 100 * kSecond;                       // within the controller's own limit
constexpr Nanos kJoinPatience = 15 * kSecond;
constexpr Nanos kLastCut = 60 * kSecond;  // besides the time for its bytes
constexpr int kPreempted = 81;
constexpr std::ptrdiff_t kMaskedMax = 1024;  // The oldest have long expired, or are added again.

// Slurm sends TERM to every process of a job, at times twice, and a second signal would end the
// learner without a snapshot. So the program runs with TERM blocked, and the node sends it one INT.
constexpr const char* kBlockTerm =
    "import os, signal, sys; signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM]); "
    "os.execvp(sys.argv[1], sys.argv[1:])";

bool is_for_good(const Error& error) {
  return error.code == ErrorCode::kTicket || error.code == ErrorCode::kRefused ||
         error.code == ErrorCode::kNotFound;
}

void nap() { ::poll(nullptr, 0, 100); }

class Node {
 public:
  explicit Node(const NodeOptions& options) : options_(options) {}

  Result<NodeSpec> look() {
    YETO_TRY(show_ticket());
    YETO_TRY(learn_spec());
    return spec_;
  }

  Result<int> run() {
    YETO_TRY(show_ticket());
    YETO_TRY(enrol());
    Result<int> exit = work();
    if (!exit) {
      say(exit.error().text());
      beat_.unfit = exit.error().code == ErrorCode::kNodeUnfit ? exit.error().what : "";
    }
    const int code = exit ? *exit : leaving_ ? kPreempted : error_exit_code(exit.error().code);
    if (uploader_) {
      save_last_cut();
    }
    report_end(code);
    return leaving_ ? 0 : exit;
  }

 private:
  Result<int> work() {
    YETO_TRY(learn_spec());
    if (spec_.rank == 0) {
      probe_link();
    }
    const IslandSpec& island = spec_.island;
    YETO_ASSIGN(const std::string python, island.python.empty() ? find_python() : island.python);
    if (options_.install && island.python.empty()) {
      YETO_ASSIGN(const int exit,
                  supervise("pip", {python, "-m", "yeto.node_install", spec_.extras}));
      if (exit != 0) {
        return fail(ErrorCode::kSetup, strf("pip install failed with exit code {}", exit));
      }
    }
    if (island.trains() || island.teaches() || island.program.back() == "yeto.rl.rollout") {
      YETO_TRY(ask_python_if_fit(python));
    }
    YETO_TRY(fetch_inputs());
    if (!options_.offered && !slot_.is_slurm()) {  // Slurm's nodes share the user's own caches.
      restore_kernels();
    }
    if (spec_.cuts && spec_.rank == 0) {
      YETO_TRY(restore_cut());
      start_uploader();
    }
    YETO_ASSIGN(std::vector<std::string> argv, program_argv(python));
    std::error_code problem;
    fs::create_directories(paths_.island(spec_.seat), problem);
    if (island.heartbeat == HeartbeatSource::kFile) {
      spec_.env.push_back(heartbeat_variable(paths_.heartbeat(spec_.seat)));
    }
    YETO_ASSIGN(const int exit, supervise(island.program.back(), std::move(argv)));
    // Only a trainer that is told to leave may still have finished its work.
    return leaving_ && !island.trains() ? kPreempted : exit;
  }

  // --- getting in

  Status show_ticket() {
    const Ticket& ticket = options_.ticket;
    YETO_TRY(put_file(paths_.certificate("ca"), ticket.ca));
    YETO_TRY(write_identity(paths_, "ticket", ticket.certificate, ticket.private_key));
    const auto tls = load_tls(paths_, "ticket");
    if (!tls) {
      const std::string& what = tls.error().what;
      return fail(ErrorCode::kTicket,
                  "the ticket cannot be used" + what.substr(std::min(what.find(':'), what.size())),
                  "", "get a new ticket, and check this machine's clock");
    }
    tls_ = *tls;
    return Unit{};
  }

  Status enrol() {
    YETO_ASSIGN(const Reply reply, insist({.method = "enrol", .bytes = key_.public_key}));
    if (!options_.name.empty()) {
      say("node name: " + options_.name);
    }
    return take_certificate(reply.bytes);
  }

  // Always for the same key, so that the learner never finds a pair that does not fit.
  Status take_certificate(const std::string& certificate) {
    next_renewal_ = monotonic_now() + kRenewal;
    YETO_TRY(write_identity(paths_, "node", certificate, key_.private_key));
    YETO_ASSIGN(tls_, load_tls(paths_, "node"));
    client_.reset();
    const int seat =
        place_of(tls_->own_uris(), options_.ticket.run_id, "node").value_or(NodePlace{}).seat;
    return write_identity(paths_, strf("seat-{}", seat), certificate, key_.private_key);
  }

  Status learn_spec() {
    const std::string offered = options_.offered ? options_.offered->text() : "";
    YETO_ASSIGN(Reply reply, insist({"spec", offered}));
    const double ahead_s = wall_now() - reply.orders.time;
    spec_ = std::move(reply.spec);
    const FleetParse parsed = parse_fleet(spec_.slot);
    if (spec_.version != options_.version || !parsed.errors.empty()) {
      return fail(
          ErrorCode::kNodeUnfit,
          strf("the run uses yeto {}, but this machine has {}", spec_.version, options_.version),
          "", "install Yeto from the same wheel or commit as the run; see yeto --build-id");
    }
    for (std::size_t page = spec_.inputs.size(); page == kInputsPerMessage;) {
      YETO_ASSIGN(const Reply more, insist({"spec", offered, spec_.inputs.size()}));
      page = more.spec.inputs.size();
      spec_.inputs.insert(spec_.inputs.end(), more.spec.inputs.begin(), more.spec.inputs.end());
    }
    slot_ = parsed.fleet.slots.front();
    YETO_TRY(take_secrets(spec_.secrets));
    double bytes = 0;
    for (const FileEntry& input : spec_.inputs) {
      bytes += static_cast<double>(input.bytes);
    }
    const Nanos end = monotonic_now() + 50 * kSecond;  // a broken driver makes nvidia-smi hang
    YETO_ASSIGN(const Captured probed, run_captured({"sh", "-c", probe_script()}, {},
                                                    [&] { return monotonic_now() < end; }));
    YETO_ASSIGN(const Hardware hardware, parse_hardware(probed.out));
    say(strf("island {}, node {} of {}; {} of input files", spec_.seat, spec_.rank, spec_.slot,
             human_bytes(bytes)));
    return preflight(hardware, slot_, bytes, ahead_s);
  }

  // A process's environment cannot change, so the secrets that expire also go into a file, which
  // the learner reads again every minute.
  Status take_secrets(const std::vector<std::string>& secrets) {
    std::map<std::string, std::string> values;
    for (const std::string& one : secrets) {
      values[one.substr(0, one.find('='))] = one.substr(one.find('=') + 1);
      if (std::ranges::count(masked_, one) == 0) {
        masked_.push_back(one);
      }
    }
    masked_.erase(masked_.begin(), masked_.end() - std::min(std::ssize(masked_), kMaskedMax));
    const std::optional<double> period_s = number_of(values["YETO_RENEW_S"]);
    if (!period_s) {
      return Unit{};
    }
    std::string text;
    for (const std::string& name : split(values["YETO_RENEWED"], ' ')) {
      text += strf("{}={}\n", name, values[name]);
    }
    std::error_code problem;
    const fs::path file = fs::absolute(paths_.security() / "store-credentials", problem);
    if (!std::exchange(next_secrets_, monotonic_now() + from_seconds(*period_s / 2))) {
      spec_.env.push_back("YETO_CREDENTIALS_FILE=" + file.string());
    }
    return put_file(file, text, 0600);
  }

  // What only the learner's libraries know: whether the cards work, and what the Hub will send.
  Status ask_python_if_fit(const std::string& python) {
    std::uint64_t weights_bytes = 0;
    for (const FileEntry& input : spec_.inputs) {
      const bool of_model =
          input.name.ends_with(".safetensors") &&
          std::ranges::any_of(spec_.flags, [&](const std::string& word) {
            return ("--model=./" + input.name).starts_with((fs::path(word) / "").string());
          });
      weights_bytes += of_model ? input.bytes : 0;
      if (const fs::path name = "--model=./" + input.name;
          name.filename() == "config.json" &&
          std::ranges::count(spec_.flags, name.parent_path().string()) > 0) {
        YETO_ASSIGN(const Reply config, insist({"get", input.name}));
        YETO_TRY(put_file("./model-config.json", config.bytes));  // The inputs come only later.
      }
    }
    const fs::path verdict = "./unfit";
    std::vector<std::string> argv = {
        python,
        "-m",
        "yeto.preflight",
        strf("--cards={}", spec_.island.device_on(slot_).accelerator ? slot_.count : 0),
        strf("--ranks-here={}", spec_.ranks),
        strf("--weights-bytes={}", weights_bytes),
        spec_.island.trains() ? "--role=trainer" : "--role=rollout",
        "--verdict=" + verdict.string()};
    argv.insert(argv.end(), spec_.flags.begin(), spec_.flags.end());
    YETO_ASSIGN(const int exit, supervise("yeto.preflight", std::move(argv)));
    if (exit == error_exit_code(ErrorCode::kNodeUnfit)) {
      return fail(ErrorCode::kNodeUnfit, read_text_file(verdict).value_or(
                                             "the preflight check failed; see the node's log"));
    }
    return Unit{};
  }

  // For the choice of the exchange and for later plans; a slow link makes no machine unfit.
  void probe_link() {
    const Result<LinkRates> link = measure_link([&](std::size_t up, std::size_t down) -> Status {
      YETO_TRY(call({.method = "probe", .offset = down, .bytes = std::string(up, 'p')}));
      return Unit{};
    });
    if (link) {
      beat_.link = *link;
      say(strf("link to the syncer: {} kbit/s up, {} kbit/s down, round trip {} us", link->up_kbit,
               link->down_kbit, link->rtt_us));
    }
  }

  // The files of `yeto join --data` by their digest. Only those of an input's size are read.
  std::map<std::string, fs::path> find_copies() {
    std::set<std::uint64_t> sizes;
    for (const FileEntry& input : spec_.inputs) {
      sizes.insert(input.bytes);
    }
    std::map<std::string, fs::path> out;
    for (const FileEntry& file : files_in("/", options_.copies)) {
      if (sizes.contains(file.bytes)) {
        Sha256Stream digest;
        for (std::uint64_t at = 0; at < file.bytes && pulse(); at += kChunkBytes) {
          digest.update(as_bytes_view(read_chunk("/" + file.name, at).value_or("")));
        }
        out.emplace(hex(digest.finish()), "/" + file.name);
      }
    }
    return out;
  }

  bool take_copy(const FileEntry& input, const fs::path& copy) {
    if (!input.name.starts_with("inputs/") || !is_plain_name(input.name) || !pulse()) {
      return false;
    }
    std::error_code problem;
    fs::create_directories((paths_.root / input.name).parent_path(), problem);
    // Rows may not name an image through a link that leaves their folder.
    if (constexpr std::uint64_t kImageBytesMax = 256 << 20; input.bytes <= kImageBytesMax) {
      return fs::copy_file(copy, paths_.root / input.name, problem);
    }
    fs::create_symlink(copy, paths_.root / input.name, problem);
    return !problem;
  }

  Status fetch_inputs() {
    constexpr std::size_t kCopiesNamed = 20;
    const std::map<std::string, fs::path> copies = find_copies();
    std::vector<FileEntry> missing;
    std::size_t taken = 0;
    for (const FileEntry& input : spec_.inputs) {
      const auto copy = copies.find(input.sha256);
      if (copy == copies.end() || !take_copy(input, copy->second)) {
        missing.push_back(input);
      } else if (++taken <= kCopiesNamed) {
        say(strf("{}: using the local copy {}", input.name, copy->second.string()));
      }
    }
    if (taken > kCopiesNamed) {
      say(strf("using local copies of {} more files", taken - kCopiesNamed));
    }
    for (std::span<const FileEntry> left = missing; !left.empty();) {
      YETO_ASSIGN(const std::size_t fetched, fetch_small(left));
      YETO_TRY(fetched == 0 ? fetch(left.front()) : Unit{});
      left = left.subspan(std::max<std::size_t>(fetched, 1));
    }
    return Unit{};
  }

  // Fetches as many of the first inputs as fit one message, so that images do not take a round trip
  // each. Returns their number; fetch() is for an input that is large or faulty.
  Result<std::size_t> fetch_small(std::span<const FileEntry> inputs) {
    std::string names;
    std::size_t count = 0;
    for (std::uint64_t bytes = 0; count < std::min(inputs.size(), kInputsPerMessage); ++count) {
      bytes += inputs[count].bytes;
      if (bytes > kChunkBytes || !is_plain_name(inputs[count].name)) {
        break;
      }
      names += (count == 0 ? "" : "\n") + inputs[count].name;
    }
    if (count < 2 || !pulse()) {
      return 0;
    }
    YETO_ASSIGN(const Reply reply, insist({.method = "get-many", .bytes = std::move(names)}));
    std::string_view left = reply.bytes;
    for (std::size_t i = 0; i < count; ++i) {
      const std::string_view content = left.substr(0, inputs[i].bytes);
      if (hex(sha256(as_bytes_view(content))) != inputs[i].sha256) {
        return i;
      }
      YETO_TRY(append_to(paths_.root / inputs[i].name, content));
      left.remove_prefix(content.size());
    }
    return count;
  }

  Status fetch(const FileEntry& input) {
    if (!is_plain_name(input.name)) {
      return fail(ErrorCode::kProtocol, "an input file is outside the run folder", input.name);
    }
    Sha256Stream digest;
    for (bool more = true; more;) {
      if (!pulse()) {
        return fail(ErrorCode::kClosed, "the download was interrupted");
      }
      YETO_ASSIGN(const Reply reply,
                  insist({"get", input.name, size_of(paths_.root / input.name)}));
      YETO_TRY(append_to(paths_.root / input.name, reply.bytes));
      digest.update(as_bytes_view(reply.bytes));
      more = reply.bytes.size() == kChunkBytes;
    }
    if (hex(digest.finish()) != input.sha256) {
      return fail(ErrorCode::kDamaged, "the file has changed since the run was launched",
                  input.name, "restore the file, or start a new run");
    }
    return Unit{};
  }

  // A cache that the user has put elsewhere stays there, and is not shared.
  void restore_kernels() {
    const fs::path cache = yeto_home() / "cache/kernels";
    for (const auto& [name, value] : std::map<std::string, std::string>{
             {"YETO_KERNEL_CACHE", cache.string()},
             {"YETO_KERNEL_ARCHIVES", kernels_.folder().string()},
             {"TRITON_CACHE_DIR", (cache / "triton").string()},
             {"TRITON_CACHE_AUTOTUNING", "1"},
             {"TORCHINDUCTOR_CACHE_DIR", (cache / "inductor").string()}}) {
      spec_.env.push_back(name + "=" + variable(name, value));
    }
    const Status fetched = kernels_.fetch_all([this](const Request& request) -> Result<Reply> {
      return pulse() ? call(request) : Reply{};
    });
    if (!fetched) {
      say("compiled kernels were not downloaded: " + fetched.error().what);
    }
  }

  // --- the cuts of an RL trainer

  // Outside the node's folder, which is deleted when the machine is released.
  fs::path rescued_cuts() const {
    return yeto_home() / "cuts" / options_.ticket.run_id / strf("seat-{}", spec_.seat);
  }

  Status restore_cut() {
    const fs::path root = cuts_folder(paths_, spec_.seat);
    const RelayCall patiently = [this](const Request& request) -> Result<Reply> {
      while (pulse()) {
        Result<Reply> reply = call(request);
        if (reply || reply.error().code == ErrorCode::kDamaged || !is_patient(reply.error())) {
          return reply;
        }
      }
      return fail(ErrorCode::kClosed, "the download was interrupted");
    };
    // A Slurm job has the folder of the job before it.
    const auto here =
        std::max(store::newest_snapshot_step(root), store::newest_snapshot_step(rescued_cuts()));
    YETO_TRY(fetch_cut(patiently, spec_.seat, root, here));
    YETO_TRY(move_newest_cut(rescued_cuts(), root));
    std::error_code problem;
    fs::remove_all(rescued_cuts(), problem);
    return Unit{};
  }

  void start_uploader() {
    const auto client = std::make_shared<std::optional<RelayClient>>();
    const auto on_own_connection = [this, client](const Request& request) -> Result<Reply> {
      YETO_ASSIGN(const net::Address address, relay_address());
      if (!*client || (*client)->address() != address) {
        YETO_ASSIGN(auto tls, load_tls(paths_, "node"));
        client->emplace(address, std::move(tls), options_.ticket.run_id);
      }
      Result<Reply> reply = (*client)->call(request);
      if (!reply) {
        client->reset();  // The certificate may have been renewed.
      }
      return reply;
    };
    uploader_.emplace(cuts_folder(paths_, spec_.seat), on_own_connection,
                      [this](const std::string& text) { say(text); });
  }

  // While the relay is away only --orphan-timeout applies, since a new controller may come.
  void save_last_cut() {
    const fs::path root = cuts_folder(paths_, spec_.seat);
    // Slurm may kill the job during the upload. SlurmProvider keeps a folder that has this mark.
    const fs::path mark = root / ".." / "unconfirmed";
    if (slot_.is_slurm() && store::newest_snapshot_step(root) > 0) {
      static_cast<void>(append_to(mark, "\n"));
    }
    uploader_->finish(!beat_.noticed);
    Nanos spent = 0;
    for (Nanos limit = kLastCut; !uploader_->finished() && spent < limit;) {
      const Nanos begun = monotonic_now();
      nap();
      if (const Status heard = beat(); heard) {
        static_cast<void>(ship(false));
        spent += monotonic_now() - begun;
      } else if (!is_patient(heard.error())) {
        break;
      }
      limit = std::max(limit, kLastCut + transfer_time(beat_.unsaved_bytes));
    }
    if (std::error_code problem; uploader_->finished()) {
      fs::remove(mark, problem);
    }
    beat_.unsaved_bytes = uploader_->unsaved_bytes();
    if (!uploader_->finished() && !slot_.is_slurm() && store::newest_snapshot_step(root) > 0) {
      const fs::path kept = move_newest_cut(root, rescued_cuts()) ? rescued_cuts() : root;
      say(strf(
          "the controller has not confirmed the newest snapshot; it stays on this machine in {}",
          kept.string()));
    }
    uploader_.reset();
  }

  // --- the island's program

  Result<std::vector<std::string>> program_argv(const std::string& python) {
    const bool several = slot_.nodes > 1;
    if (several && spec_.rank == 0) {
      YETO_ASSIGN(const net::Address master, free_port(own_host_));
      beat_.master = master.text();
    }
    const bool needs_syncer = spec_.island.trains();
    while (pulse() &&
           ((needs_syncer && orders_.syncer_port == 0) || (several && orders_.master.empty()))) {
      nap();
    }
    if (needs_syncer && !leaving_ && !options_.offered) {
      // The controller may have changed the exchange before it started the syncer.
      YETO_ASSIGN(Reply newer, insist({"spec", "", spec_.inputs.size()}));
      spec_.flags = std::move(newer.spec.flags);
    }
    std::vector<std::string> out = {python};
    if (several) {
      YETO_ASSIGN(const net::Address master, net::parse_address(orders_.master));
      out.insert(out.end(),
                 {"-m", "torch.distributed.run", strf("--nnodes={}", slot_.nodes),
                  strf("--node-rank={}", spec_.rank), strf("--nproc-per-node={}", spec_.ranks),
                  // Nodes may finish their downloads hours apart. --setup-timeout is the limit.
                  "--rdzv-conf=timeout=86400", "--master-addr=" + master.host,
                  strf("--master-port={}", master.port)});
      // Else gloo takes what the host's name resolves to, which is often loopback. --env comes
      // first.
      spec_.env.push_back("GLOO_SOCKET_IFNAME=" + interface_of(own_host_));
      // Else torchrun kills its ranks 30 s after a signal, whatever --preempt-grace says.
      spec_.env.push_back(strf("TORCH_ELASTIC_SHUTDOWN_TIMEOUT={}", notice_time() / kSecond));
    }
    out.insert(out.end(), spec_.island.program.begin(), spec_.island.program.end());
    out.insert(out.end(), spec_.flags.begin(), spec_.flags.end());
    return out;
  }

  // How long a program may still run after a preemption notice.
  Nanos notice_time() const {
    return slot_.is_slurm() ? std::max(kDrain, slurm_notice_s(slot_) * kSecond) : kDrain;
  }

  // Runs a program to its end, with heartbeats meanwhile.
  Result<int> supervise(const std::string& name, std::vector<std::string> argv) {
    if (leaving_) {
      return kPreempted;
    }
    say("starting " + name);
    if (slot_.is_slurm()) {
      argv.insert(argv.begin(), {argv.front(), "-Sc", kBlockTerm});
    }
    Intent intent{name, std::move(argv), spec_.env, log_};
    intent.env.insert(intent.env.end(), spec_.secrets.begin(), spec_.secrets.end());
    YETO_ASSIGN(const Handle handle, spawner_.create(std::move(intent)));
    SpawnReport report;
    for (std::optional<Nanos> asked; report.state == SpawnState::kUp; nap()) {
      if (!pulse() && !asked) {
        asked = monotonic_now();
        if (slot_.is_slurm()) {
          ::kill(static_cast<pid_t>(handle.pid), SIGINT);
        } else {
          spawner_.signal(handle, Force::kAsk);
        }
      } else if (asked && monotonic_now() > *asked + (beat_.noticed ? notice_time() : kDrain)) {
        spawner_.signal(handle, Force::kKill);
      }
      report = spawner_.observe(handle);
    }
    spawner_.signal(handle, Force::kKill);
    return leaving_ && report.exit != 0 ? kPreempted : report.exit.value_or(128 + report.signal);
  }

  // --- the relay

  // Does what is due. False once the node is to leave; it still beats then.
  bool pulse() {
    const Nanos now = monotonic_now();
    if (options_.must_leave()) {
      beat_.noticed = true;  // a signal is all the notice that Modal gives
      leave("received a termination signal");
    }
    if (slot_.cloud == "aws" && slot_.has("spot") && now >= next_notice_ && !leaving_) {
      next_notice_ = now + kNoticePoll;
      if (aws_gives_notice()) {
        beat_.noticed = true;
        leave("the spot instance is being preempted");
      }
    }
    // A learner that steps has heard the syncer lately: alone it pauses.
    if (const std::uint64_t size = size_of(paths_.metrics(spec_.seat));
        std::exchange(metrics_bytes_, size) != size) {
      heard_ = now;
    }
    if (now - heard_ > from_seconds(spec_.orphan_s)) {
      leave("no contact with the relay or the syncer (--orphan-timeout)");
    }
    // The syncer needs the description for its checkpoint, however short the run is.
    if (now >= next_beat_ ||
        (reached_ && !whole_.contains("description") && size_of(paths_.description()) > 0)) {
      reached_ = beat() && ship(false);
      next_beat_ = monotonic_now() + kBeat;
    }
    return !leaving_;
  }

  Status beat() {
    beat_.heartbeat = heartbeat_stamp(paths_.heartbeat(spec_.seat));
    beat_.unsaved_bytes = uploader_ ? uploader_->unsaved_bytes() : beat_.unsaved_bytes;
    beat_.finish = size_of(paths_.stop()) > 0;
    const Result<Reply> reply = call({.method = "beat", .beat = beat_});
    if (!reply) {
      if (is_for_good(reply.error())) {
        leave(reply.error().what);
      }
      return fail(reply.error());
    }
    if (reply->orders.epoch < orders_.epoch) {
      return fail(ErrorCode::kFenced, "the reply came from a controller that has been replaced");
    }
    orders_ = reply->orders;
    signpost_ = orders_.signpost.empty() ? signpost_ : orders_.signpost;
    if (orders_.drain) {
      leave("requested by the controller");
    }
    const std::string endpoint =
        endpoint_json(options_.ticket.run_id, client_->address().host, orders_.syncer_port);
    const bool known =
        orders_.syncer_port == 0 || read_text_file(paths_.endpoint_json()) == endpoint;
    YETO_TRY(known ? Unit{} : write_file_atomic(paths_.endpoint_json(), endpoint));
    if (next_secrets_ && monotonic_now() >= *next_secrets_) {
      YETO_ASSIGN(const Reply newer, call({"spec"}));
      YETO_TRY(take_secrets(newer.spec.secrets));
    }
    if (monotonic_now() < next_renewal_) {
      return Unit{};
    }
    YETO_ASSIGN(const Reply renewed, call({.method = "renew", .bytes = key_.public_key}));
    return take_certificate(renewed.bytes);
  }

  Status ship(bool last) {
    YETO_TRY(send_whole("description", paths_.description()));
    YETO_TRY(send_folder(paths_.samples(spec_.seat)));
    YETO_TRY(send_lines("metrics", paths_.metrics(spec_.seat), false));
    YETO_TRY(send_lines("log", log_, last));
    if (spec_.rank == 0 && !last && !leaving_) {
      YETO_TRY(kernels_.send_next([this](const Request& request) { return call(request); }));
    }
    return last ? ship_results() : send_best(false);
  }

  // A whole model is made of the syncer's checkpoint instead, where that alone is enough.
  Status ship_results() {
    const bool described = checkpoint_is_enough(paths_);
    YETO_TRY(send_folder(described ? paths_.adapter(spec_.seat) : paths_.result(spec_.seat)));
    return send_best(true);
  }

  // During the run it gets one beat's time at once.
  Status send_best(bool last) {
    const RelayCall relay = [this](const Request& request) { return call(request); };
    for (const Nanos end = monotonic_now() + kBeat; last || monotonic_now() < end;) {
      YETO_ASSIGN(const bool sent, best_.step(relay, paths_.island(spec_.seat), last));
      if (!sent) {
        break;
      }
      YETO_TRY(beat());
    }
    return Unit{};
  }

  Status send_folder(const fs::path& folder) {
    const fs::path island = paths_.island(spec_.seat);
    for (const FileEntry& file : files_in(island, folder)) {
      YETO_TRY(send_whole(file.name, island / file.name));
    }
    return Unit{};
  }

  // Whole lines only, so that no secret is cut in two.
  Status send_lines(const std::string& name, const fs::path& file, bool last) {
    std::uint64_t& sent = sent_[name];
    std::string text = read_chunk(file, sent).value_or("");
    const std::size_t whole = text.rfind('\n') + 1;
    if (text.size() == kChunkBytes ? whole > 0 : !last) {
      text.resize(whole);
    }
    if (text.empty()) {
      return Unit{};
    }
    config::mask_secrets(text, masked_);
    YETO_ASSIGN(const Reply reply,
                call({.method = "put", .name = name, .offset = sent, .bytes = text}));
    sent = reply.size;
    if (options_.offered && name == "log") {
      print_err(text);
    }
    return last ? send_lines(name, file, last) : Unit{};
  }

  Status send_whole(const std::string& name, const fs::path& file) {
    const std::uint64_t size = size_of(file);
    for (std::uint64_t& sent = sent_[name]; size > 0 && !whole_.contains(name);) {
      YETO_ASSIGN(std::string bytes, read_chunk(file, sent));
      const bool last = sent + bytes.size() >= size;
      YETO_ASSIGN(const Reply reply, call({"put", name, sent, last, {}, std::move(bytes)}));
      sent = reply.size;
      if (sent >= size) {
        whole_.insert(name);
      }
      YETO_TRY(beat());
    }
    return Unit{};
  }

  // The exit comes last: the machine is given back as soon as it is heard.
  void report_end(int exit) {
    const std::string unfit = std::exchange(beat_.unfit, "");
    const std::uint64_t of_cuts = beat_.unsaved_bytes;
    for (const fs::path& folder : {paths_.result(spec_.seat), paths_.island(spec_.seat) / "best"}) {
      for (const FileEntry& file : files_in(folder, folder)) {
        beat_.unsaved_bytes += file.bytes;  // The machine is kept for as long as they may take.
      }
    }
    Status shipped = ship(true);
    while (!shipped && is_patient(shipped.error())) {
      shipped = ship(true);
    }
    beat_ = {
        .exit = exit, .unfit = unfit, .unsaved_bytes = shipped ? of_cuts : beat_.unsaved_bytes};
    if (insist({.method = "beat", .beat = beat_}) && spec_.stays) {
      stay();
    }
  }

  // Clouds end a machine whose daemon has ended.
  void stay() {
    for (Status heard = beat(); heard ? !options_.must_leave() : is_patient(heard.error());
         heard = beat()) {
      ::poll(nullptr, 0, 1000);
    }
  }

  // Whoever answers there must still show the certificate of this run.
  void follow_signpost() {
    const fs::path file = paths_.security() / "signpost";
    const auto address =
        put_file(file, signpost_, 0600).and_then([&](Unit) { return read_signpost(file); });
    if (address && read_text_file(paths_.relay_address()) != address->text() &&
        put_file(paths_.relay_address(), address->text())) {
      say("the relay is at " + address->text());
    }
    next_signpost_ = monotonic_now() + kSignpostPoll;
  }

  Result<net::Address> relay_address() const {
    return net::parse_address(
        read_text_file(paths_.relay_address()).value_or(options_.ticket.relay));
  }

  // A controller that has moved leaves its new address in the folder, or in the control store.
  Result<Reply> call(const Request& request) {
    if (!signpost_.empty() && monotonic_now() >= next_signpost_) {
      follow_signpost();
    }
    YETO_ASSIGN(const net::Address address, relay_address());
    if (!client_ || client_->address() != address) {
      client_.emplace(address, tls_, options_.ticket.run_id);
    }
    YETO_ASSIGN(Reply reply, client_->call(request));
    heard_ = monotonic_now();
    next_signpost_ = heard_ + kSignpostPoll;
    own_host_ = client_->own_host();
    return reply;
  }

  Result<Reply> insist(const Request& request) {
    Result<Reply> reply = call(request);
    while (!reply && is_patient(reply.error())) {
      reply = call(request);
    }
    return reply;
  }

  // Whether to try again; it has waited a moment then.
  bool is_patient(const Error& error) {
    const Nanos patience = options_.offered ? kJoinPatience : from_seconds(spec_.orphan_s);
    if (is_for_good(error) || options_.must_leave() || monotonic_now() - heard_ > patience) {
      return false;
    }
    if (std::exchange(trouble_, error.what) != error.what) {
      print_err(strf("waiting for the relay at {}: {}\n", error.where, error.what));
    }
    ::poll(nullptr, 0, 1000);
    return true;
  }

  void leave(const std::string& why) {
    if (!std::exchange(leaving_, true)) {
      say("shutting down: " + why);
    }
  }
  void say(const std::string& text) const {
    static_cast<void>(append_to(
        log_, strf("{} node: {}{}", utc_text(wall_now()), text, text.ends_with('\n') ? "" : "\n")));
  }

  const NodeOptions& options_;
  const RunPaths paths_{"."};
  const fs::path log_ = "./node.log";
  const net::KeyPair key_ = net::make_key_pair();
  std::shared_ptr<const net::Tls> tls_;
  std::optional<RelayClient> client_;
  LocalSpawner spawner_;
  NodeSpec spec_;
  Slot slot_;
  Beat beat_;
  Orders orders_;
  std::string own_host_, trouble_, signpost_;
  std::map<std::string, std::uint64_t> sent_;
  std::set<std::string> whole_;
  std::uint64_t metrics_bytes_ = 0;
  Nanos heard_ = monotonic_now(), next_beat_ = 0, next_notice_ = 0;
  Nanos next_renewal_ = 0, next_signpost_ = 0;
  std::optional<Nanos> next_secrets_;
  std::vector<std::string> masked_;  // The secrets, also those that were replaced.
  bool reached_ = false, leaving_ = false;
  BestSender best_;
  KernelArchives kernels_{"./kernel-archives"};
  std::optional<CutUploader> uploader_;
};

}  // namespace

Result<int> run_node(const NodeOptions& options) { return Node(options).run(); }
Result<NodeSpec> look_at_run(const NodeOptions& options) { return Node(options).look(); }

}  // namespace yeto::fleet
