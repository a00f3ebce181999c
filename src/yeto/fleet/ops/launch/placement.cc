// SPDX-License-Identifier: Apache-2.0
// What a launch decides about machines before it requests any: which hosts and offers, where the
// controller runs, and whether all of them can be reached.
#include <cmath>

#include "yeto/base/json_impl.h"
#include "yeto/base/transfer_time.h"
#include "yeto/base/words.h"
#include "yeto/config/conditions.h"
#include "yeto/config/secrets.h"
#include "yeto/config/versions.h"
#include "yeto/fleet/control/control_store.h"
#include "yeto/fleet/control/follower.h"
#include "yeto/fleet/control/inputs.h"
#include "yeto/fleet/control/settings.h"
#include "yeto/fleet/control/stored_cuts.h"
#include "yeto/fleet/ops/checks/doctor.h"
#include "yeto/fleet/ops/controller/controller_job.h"
#include "yeto/fleet/ops/follow/follow.h"
#include "yeto/fleet/ops/launch/launch_steps.h"
#include "yeto/fleet/ops/offline.h"
#include "yeto/fleet/providers/providers.h"
#include "yeto/fleet/relay/files.h"
#include "yeto/fleet/run/commands.h"
#include "yeto/fleet/shape/exchange.h"
#include "yeto/fleet/shape/shape.h"
#include "yeto/fleet/shape/work_at_risk.h"
#include "yeto/fleet/spec/backups.h"
#include "yeto/fleet/spec/conflicts.h"
#include "yeto/fleet/spec/hosts.h"
#include "yeto/fleet/spec/rl_rules.h"
#include "yeto/fleet/spec/run_place.h"

namespace yeto::fleet::ops {
namespace {

// Checks the devices of the first node, of which earlier islands have `taken`, and replaces a
// family such as 910b by their type. A host that cannot be reached now is checked when it boots.
Status name_variant(Slot& choice, int taken) {
  const DeviceKind& device = slot_device(choice);
  const Result<Hardware> hardware = probe_host(choice, 0);
  if (!hardware) {
    return Unit{};
  }
  Slot all = choice;
  all.count += taken;
  if (const Status fit = preflight(*hardware, all, 0, 0); !fit) {
    return fail(fit.error().code, fit.error().what,
                choice.text() + (taken > 0 ? " and the local: islands before it" : ""),
                fit.error().hint);
  }
  if (choice.nodes > 1) {  // The other nodes may have another variant.
    return Unit{};
  }
  choice.gpu = std::ranges::find(hardware->gpus, device.name, [](const Hardware::Gpu& gpu) {
                 return slot_device({.gpu = gpu.card}).name;
               })->card;
  return Unit{};
}

bool has_local_npus(const Slot& slot) {
  return slot.cloud == "local" && slot_device(slot).name == "npu";
}

// With hosts and shape: from hosts.yaml, or by asking the first host.
Result<std::vector<Slot>> spelled_out(Slot choice, bool is_needed, int npus_taken) {
  if (takes_any_host(choice)) {
    YETO_ASSIGN(const auto hosts, known_hosts());
    std::vector<Slot> out = on_hosts(choice, hosts);
    if (out.empty()) {
      return fail(ErrorCode::kCloudRule, "no host in hosts.yaml matches " + choice.text(),
                  (yeto_home() / "hosts.yaml").string(),
                  "name the hosts after @, or add a line such as: - {host: me@box1, gpu: 8xh100, "
                  "pool: lab}");
    }
    return out;
  }
  if (choice.cloud == "ssh" && is_kept_offline()) {
    if (choice.gpu.empty()) {
      return fail(ErrorCode::kConflict, "with --offline, a host is not asked for its GPUs",
                  choice.text(), "use ssh:COUNTxGPU@HOST, or remove --offline");
    }
    return std::vector{choice};
  }
  if (choice.gpu.empty()) {
    YETO_ASSIGN(const Slot found, probe_host(choice, 0).and_then(slot_of));
    choice.gpu = found.gpu;
    choice.count = found.count;
  } else if (choice.is_slurm()) {
    YETO_TRY(take_default_cluster(choice));
  } else if (choice.gpu == unlisted_gpu_name(0)) {
    const Status measured = name_variant(choice, 0);
    YETO_TRY(is_needed ? measured : Unit{});
  } else if (const DeviceKind& device = slot_device(choice);
             choice.cloud == "local" ? !device.family.empty() : choice.gpu == device.family) {
    const Status named = name_variant(choice, has_local_npus(choice) ? npus_taken : 0);
    YETO_TRY(is_needed ? named : Unit{});
  }
  return std::vector{choice};
}

Status spell_out_hosts(FlagValues& flags, FlagName flag) {
  const FleetSpec given = parse_fleet(flags.text(flag)).fleet;
  FleetSpec out;
  int npus_taken = 0;
  for (const Slot& slot : given.slots) {
    std::vector<Slot> all;
    for (const Slot& choice : choices_of(slot)) {
      YETO_ASSIGN(const std::vector<Slot> more,
                  spelled_out(choice, slot.others.empty() && !slot.has("optional"), npus_taken));
      all.insert(all.end(), more.begin(), more.end());
    }
    npus_taken += has_local_npus(slot) ? slot.count : 0;
    out.slots.push_back(all.front());
    out.slots.back().others.assign(all.begin() + 1, all.end());
  }
  if (out != given) {
    flags.set(flag, {out.text(), flags.find(flag)->given, flags.find(flag)->origin});
  }
  return Unit{};
}

// Whatever a seat may be on.
std::vector<Slot> all_choices(const RunRecord& record, bool trainers_only = false) {
  std::vector<Slot> out;
  for (int seat = 0; seat < std::ssize(record.islands); ++seat) {
    if (trainers_only && !record.spec(seat).trains()) {
      break;
    }
    std::ranges::move(machines_for(record, seat), std::back_inserter(out));
  }
  return out;
}

bool is_private(const net::Address& address) {
  int first = 0;
  int second = 0;
  const bool v4 = std::sscanf(address.host.c_str(), "%3d.%3d.", &first, &second) == 2;
  return net::is_loopback(address) || (v4 && (first == 10 || (first == 172 && second / 16 == 1) ||
                                              (first == 192 && second == 168)));
}

void choose_control_store(FlagValues& flags, Notes& notes) {
  const std::string place = default_control_store(flags);
  if (place.empty()) {
    return;
  }
  const bool may_ask = !contacts_nothing(flags) && !is_kept_offline();
  if (const auto usable =
          may_ask ? check_store(place, ConditionalWrites::kEnforced) : std::string();
      !usable && usable.error().code != ErrorCode::kUnreachable) {
    notes.push_back(strf("the run gets no --control-store in your bucket ({}: {})", place,
                         usable.error().what));
    return;
  }
  set_by_rule(flags, "control-store", place);
  notes.push_back(strf(
      "--control-store {}: the run keeps its state and checkpoint there, so that it survives the "
      "loss of any machine{}",
      place, may_ask ? "" : ", if that store has create-only writes"));
}

Status place_controller(RunRecord& record, Notes& notes) {
  FlagValues& flags = record.flags;
  const std::vector<Slot> choices = all_choices(record);
  if (flags.text("controller") == "head" && flags.text("syncer-region") == "auto" &&
      !choices.front().hosts.empty()) {
    set_by_rule(flags, "syncer-region", "ssh:" + choices.front().hosts.front());
  }
  const std::string place = flags.text("syncer-region");
  const bool far = place != "auto" && place != "local";
  YETO_TRY(plan_controller_job(record, choices, notes));
  if (flags.text("controller") == "auto") {
    set_by_rule(flags, "controller", far ? "head" : "local");
  }
  if (far != record.has_head()) {
    return fail(ErrorCode::kConflict,
                strf("--controller {} and --syncer-region {} exclude each other",
                     flags.text("controller"), place),
                "", "the controller always runs on the syncer's machine: remove --controller");
  }
  if (far && (std::ranges::count(choices, "local", &Slot::cloud) > 0 || flags.has("signing-key"))) {
    return fail(
        ErrorCode::kConflict, "a run with a head node cannot use local: islands or --signing-key",
        "", "add this machine with yeto join and sign with yeto sign, or use --controller local");
  }
  const auto address = net::parse_address(flags.text("syncer-public-addr"));
  const bool rented_head = far && head_offer(record).slot.is_rented();
  if (!clouds_of(record).empty() && (address ? is_private(*address) : !rented_head)) {
    return fail(
        ErrorCode::kCloudRule, "rented machines could not reach the syncer", "",
        "set a public --syncer-public-addr HOST:PORT, or run the syncer on a rented head node");
  }
  if (rented_head && flags.text("control-store").starts_with('/')) {
    return fail(ErrorCode::kConflict,
                "a rented head node cannot use a local folder as --control-store", "",
                "use a bucket, such as s3://bucket/runs");
  }
  if (rented_head && std::ranges::count(choices, "ssh", &Slot::cloud) > 0) {
    return fail(ErrorCode::kConflict, "a rented head node cannot log in to ssh: islands", "",
                "add them with yeto join, or make one of them the head: --syncer-region ssh:HOST");
  }
  if (rented_head && !record.slurm_offers().empty()) {
    return fail(ErrorCode::kConflict, "a rented head node cannot submit Slurm jobs", "",
                "use --controller local, with a --syncer-public-addr that all islands reach");
  }
  if (rented_head && !flags.has("control-store") && !gets_default_stores(flags)) {
    choose_control_store(flags, notes);
  }
  return Unit{};
}

// What the shapes of the islands mean for other flags.
Status fit_flags(RunRecord& record, Notes& notes) {
  FlagValues& flags = record.flags;
  int fewest = std::numeric_limits<int>::max();
  for (const Slot& slot : all_choices(record, true)) {
    fewest = std::min(fewest, slot.nodes * ranks_per_node(flags, slot));
    if (slot.gpu != "cpu" && (flags.given("ranks") || flags.text("device") == "cpu")) {
      return fail(ErrorCode::kConflict, strf("{} always runs one process per GPU", slot.text()), "",
                  "remove --ranks and --device; ranks= in --gpu sets the ranks of one CPU island");
    }
    YETO_TRY(check_island_options(flags, slot));
    if (const Place store(flags.text("snapshot-store")); store && !store.outlives(slot)) {
      return fail(
          ErrorCode::kConflict,
          strf("a folder as --{} would be lost with its rented machine",
               flags.typed_name("snapshot-store")),
          slot.text(),
          "use a bucket, such as s3://bucket/snapshots, or file:///PATH for a mounted volume");
    }
  }
  YETO_TRY(check_unused_settings(record));
  std::set<int> cards_here;
  for (const Slot& slot : all_choices(record)) {
    // The worker takes the device after the last, and assumes that all islands have as many.
    if (flags.on("eval-worker") && slot.cloud == "local" && slot.gpu != "cpu" &&
        cards_here.insert(slot.count).second && cards_here.size() > 1) {
      return fail(ErrorCode::kConflict,
                  "--eval-worker needs the same number of GPUs on each local: island", "",
                  "give each the same number, or remove --eval-worker");
    }
  }
  if (fewest > 1 && !flags.given("ranks")) {
    set_by_rule(flags, "ranks", std::to_string(fewest));
  }
  const auto awaited =
      std::ranges::count_if(parse_fleet(flags.text("gpu")).fleet.slots,
                            [](const Slot& slot) { return !slot.has("optional"); });
  if (awaited == 0) {
    return fail(ErrorCode::kConflict, "all islands are optional", "",
                "remove the option from at least one island");
  }
  if (!record.offers.empty() && !flags.has("start-quorum") && !config::is_rl(flags)) {
    const bool all = flags.on("lockstep") || flags.text("roster") == "fixed";
    const auto prompt = std::ranges::count_if(
        parse_fleet(flags.text("gpu")).fleet.slots,
        [](const Slot& slot) { return !slot.has("optional") && !slot.is_slurm(); });
    const std::int64_t enough =
        all ? awaited
            : std::min<std::int64_t>(
                  awaited, std::max<std::int64_t>(flags.integer("min-islands"), 3 * prompt / 4));
    set_by_rule(flags, "start-quorum", std::to_string(enough));
    if (enough < awaited) {
      notes.push_back(
          strf("--start-quorum {0}: if some islands have not joined after {1} s, training "
               "starts as soon as {0} of them are there",
               enough, flags.text("start-timeout")));
    }
  }
  return Unit{};
}

// A host that is away may come back, and the run may begin without it.
std::vector<FlagError> check_access(const RunRecord& record, Notes& notes, const Context& context) {
  std::vector<Slot> places = all_choices(record);
  // Hosts are reached by the head.
  std::erase_if(places, [&](const Slot& slot) {
    return slot.cloud == "local" ||
           ((slot.cloud == "ssh" || slot.has("login")) && record.has_head());
  });
  if (record.has_head()) {
    places.push_back(head_offer(record).slot);
  }
  if (record.has_controller_job()) {
    places.push_back(controller_slot(record));
  }
  Providers real;
  real.slurm.set_default_login(head_host(record));
  Provider& providers = context.provider_or(real);
  std::set<std::pair<std::string, std::vector<std::string>>> seen;
  std::vector<FlagError> out;
  std::vector<FlagError> away;
  for (const Slot& slot : places) {
    if (const Status fit =
            seen.emplace(slot.is_slurm() ? slot.text() : slot.cloud, slot.hosts).second
                ? providers.check(slot)
                : Unit{};
        !fit) {
      if (slot.is_rented() && config::is_rl(record.flags) && record.flags.on("dry-run")) {
        notes.push_back(strf("a launch could not rent on {}: {}", slot.cloud, fit.error().what));
        continue;
      }
      Error error = fit.error();
      if (record.has_controller_job() && &slot == &places.back()) {
        error.hint = "this is the controller's job: set it with --controller-job";
      }
      (error.code == ErrorCode::kUnreachable ? away : out).push_back(config::flag_error_of(error));
      notes.push_back(fit.error().what);
    }
  }
  return away.size() == seen.size() ? away : out;
}

void add_warnings(const RunRecord& record, const ShapeAnswer* estimate, Notes& notes) {
  if (!record.offers.empty() && (estimate == nullptr || planned_work_at_risk(*estimate).empty())) {
    const Figures figures = estimate == nullptr ? Figures{} : estimate->plan.figures;
    notes.push_back(work_at_risk(record.flags, record.trainer_seats(), figures));
  }
  for (const Slot& slot : all_choices(record)) {
    const std::string note =
        strf("{}: Yeto's table lacks this GPU, so its speed is unknown{}", slot.text(),
             slot.gpu == unlisted_gpu_name(0)
                 ? ", and its memory is measured only on the node; to check beforehand that the "
                   "model fits, add the memory to its name, as in h20-96gb"
                 : "");
    if (is_unlisted_gpu(slot.gpu) && std::ranges::count(notes, note) == 0) {
      notes.push_back(note);
    }
  }
  if (!record.slurm_offers().empty()) {
    notes.emplace_back(
        "what the cluster charges for Slurm jobs is unknown: prices, --budget and --max-cost leave "
        "it out");
  }
  if (config::is_diffusion(record.flags) && !record.offers.empty() &&
      default_store(record.flags, StoreKind::kCache).empty() &&
      record.flags.text("cache-store", record.flags.text("snapshot-store", "/")).starts_with('/')) {
    notes.emplace_back(
        "each machine and replacement encodes all images and captions, unless --cache-store is a "
        "bucket or a folder that all of them mount");
  }
  if (record.flags.text("rl-store").starts_with('/') && record.trainer_seats() < record.seats() &&
      !record.offers.empty()) {
    notes.emplace_back("--rl-store is a folder: all islands must mount it at that path");
  }
}

// Of --learner-image: that of the seat, else of the region, else the one without a key.
std::string image_for(const FlagValues& flags, int seat, const Slot& slot) {
  for (const std::string& key : {strf("{}=", seat), slot.region + "=", std::string()}) {
    for (const std::string& entry : split(flags.text("learner-image"), ',')) {
      if (entry.starts_with(key) && entry.find('=', key.size()) == entry.npos) {
        return entry.substr(key.size());
      }
    }
  }
  return "";
}

Status check_image_keys(const RunRecord& record) {
  const std::vector<Slot> choices = all_choices(record);
  for (const std::string& entry : split(record.flags.text("learner-image"), ',')) {
    const std::string key = entry.substr(0, entry.find('='));
    const bool seat = std::ranges::any_of(
        record.offers, [&](const auto& one) { return std::to_string(one.first) == key; });
    if (key != entry && !seat && std::ranges::count(choices, key, &Slot::region) == 0) {
      return fail(
          ErrorCode::kConflict,
          strf("--learner-image: {} is neither an island number nor a region of this fleet", key),
          "", "correct or remove that entry");
    }
  }
  return Unit{};
}

// Gives --learner-image to the offers, and says where it has no effect.
void apply_images(RunRecord& record, Notes& notes) {
  for (auto& [seat, offers] : record.offers) {
    std::set<std::string> problems;
    for (PricedSlot& offer : offers) {
      Slot& slot = offer.slot;
      const std::string image = image_for(record.flags, seat, slot);
      if (image.empty()) {
        continue;
      }
      if (!slot.is_rented() || !catalogue().cloud(slot.cloud)->image) {
        problems.insert(strf("on {}, where Yeto cannot choose the image", slot.cloud));
      } else if (slot.cloud == "verda" && image.starts_with("docker:")) {
        problems.insert("on verda, which takes its own disk images and no Docker image");
      } else if (slot.options.insert({"image", {image, {}}}); slot.option("image") != image) {
        problems.insert(strf("on {}, where it has image= in --gpu", slot.cloud));
      }
    }
    for (const std::string& problem : problems) {
      notes.push_back(strf("--learner-image is not used for island {} {}", seat, problem));
    }
  }
}

// Flags about nodes that this fleet would do nothing with.
Status check_node_flags(const RunRecord& record) {
  for (const FlagName flag : FlagNames{"keep", "keep-abandoned", "model-store"}) {
    if (record.flags.text(flag, "false") != "false" && record.offers.empty()) {
      return fail(ErrorCode::kConflict,
                  strf("--{} applies to remote machines, and --gpu names none", flag), "",
                  "remove the flag");
    }
  }
  const std::string store = record.flags.text("model-store");
  const bool mounted =
      !store.ends_with('/') && clouds_of(record).contains(Place(store).mounted_on());
  if (!store.empty() && !mounted && !store.starts_with('/')) {
    return fail(ErrorCode::kCloudRule, "no island can mount --model-store " + store, "",
                "use nebius-fs://ID with islands on nebius, modal://VOLUME with islands on modal, "
                "or an absolute path");
  }
  if (!store.empty() && record.flags.text("model").starts_with('/')) {
    return fail(ErrorCode::kConflict,
                "--model-store caches Hub models, but --model is a local folder", "",
                "pass a Hub id as --model");
  }
  return record.has_nodes() ? check_timeouts(record) : Unit{};
}

// Half of the usual --setup-timeout is for downloads.
void allow_time_to_fetch(FlagValues& flags, double bytes) {
  const Nanos usual = CoreConfig{}.setup_timeout;
  const double needed = seconds(usual / 2 + transfer_time(static_cast<std::uint64_t>(bytes)));
  if (!flags.given("setup-timeout") && needed > flags.number("setup-timeout", seconds(usual))) {
    set_by_rule(flags, "setup-timeout", strf("{:.0f}", needed));
  }
}

Status size_machines(RunRecord& record, const std::vector<std::filesystem::path>& files,
                     const DataSize& data) {
  FlagValues& flags = record.flags;
  YETO_ASSIGN(Workload workload, workload_of(flags));
  double fetched = 0;
  for (const auto& file : files) {
    fetched += static_cast<double>(size_of(file));
  }
  allow_time_to_fetch(flags, fetched);
  workload.disks.input_bytes += fetched + data.examples.value_or(0) * workload.model.cache_bytes;
  const DiskSizes disks = disk_sizes(workload, seats_with_cuts(record));
  const std::string island_gb = strf("{:.0f}", disks.island_gb);
  for (const auto& [flag, gb] : {std::pair(FlagName("disk-size"), disks.head_gb),
                                 {FlagName("syncer-memory"), workload.syncer_bytes() / kGb}}) {
    if (flags.text(flag) == "auto") {
      set_by_rule(flags, flag, strf("{:.0f}", std::ceil(gb)));
    }
  }
  for (auto& [seat, offers] : record.offers) {
    for (PricedSlot& offer : offers) {
      Slot& slot = offer.slot;
      if (slot.cloud == "modal" && flags.on("modal-gpu-exact")) {
        slot.options["exact"];
      } else if (slot.is_rented() && slot.cloud != "modal") {
        slot.options.insert({"disk", {island_gb, {}}});
      }
      if (slot.is_rented() && flags.has("learner-cpus")) {  // also of a fleet that was found
        slot.options.insert({"cpus", {flags.text("learner-cpus"), {}}});
      }
      if (const auto errors = parse_fleet(slot.text()).errors; !errors.empty()) {
        return fail(errors.front().code, errors.front().what, slot.text());
      }
    }
  }
  return Unit{};
}

// Sizes that the user has given stay.
void grow_disks(RunRecord& record, double bytes) {
  FlagValues& flags = record.flags;
  if (flags.given("disk-size")) {
    return;
  }
  const auto grown = [&](const std::string& gb) {
    return strf("{:.0f}", number_of(gb).value_or(0) + bytes / 1e9);
  };
  set_by_rule(flags, "disk-size", grown(flags.text("disk-size")));
  for (auto& [seat, offers] : record.offers) {
    for (PricedSlot& offer : offers) {
      if (offer.slot.has("disk") &&
          !record.islands.at(static_cast<std::size_t>(seat)).has("disk")) {
        offer.slot.options["disk"].value = grown(offer.slot.options["disk"].value);
      }
    }
  }
}

}  // namespace

void allow_for_images(RunRecord& record) {
  FlagValues& flags = record.flags;
  const auto bytes = number_in(try_parse_json(record.check_json), "image_cache_bytes");
  if (!bytes || !costs_money(record)) {
    return;
  }
  allow_time_to_fetch(flags, *bytes);
  // The download, the token cache's copy of each image, and another one while that is written.
  grow_disks(record, 3 * *bytes);
}

Status allow_for_parent(RunRecord& record) {
  const FlagValues& flags = record.flags;
  if (!flags.has("resume-from") || !costs_money(record) || config::is_diffusion(flags)) {
    return Unit{};
  }
  // An adapter may be stored in 16 bits. The snapshot of a branch has its parent in fp32.
  const std::filesystem::path parent = flags.text("resume-from");
  const auto fp32_bytes = static_cast<double>(2 * size_of(parent / artifact::kAdapterWeights) +
                                              size_of(parent / "parent.bin"));
  if (fp32_bytes == 0) {
    return Unit{};
  }
  // Merging the frozen tensors may rewrite every weight file.
  YETO_ASSIGN(const Workload workload, workload_of(flags));
  const double start_model = (workload.dtype == "fp32" ? 4 : 2) * workload.model.parameters;
  constexpr double kCopiesPerSnapshot = 4;  // The parent's values, trained ones and two moments.
  constexpr double kOtherCopies = 4;  // The parent, the merge's input, the result and its export.
  const double snapshots = flags.number("snapshot-keep") + 1;
  grow_disks(record, start_model + (snapshots * kCopiesPerSnapshot + kOtherCopies) * fp32_bytes);
  return Unit{};
}

std::vector<Slot> machines_for(const RunRecord& record, int seat) {
  if (!record.offers.contains(seat)) {
    return {record.islands[static_cast<std::size_t>(seat)]};
  }
  std::vector<Slot> out;
  std::ranges::transform(record.offers.at(seat), std::back_inserter(out), &PricedSlot::slot);
  return out;
}

std::vector<FlagError> machine_conflicts(FlagValues& flags) {
  std::vector<FlagError> out;
  for (const std::string& variable : flags.list("env")) {
    const std::size_t equals = variable.find('=');
    if (equals == variable.npos || equals == 0) {
      out.push_back(plan_error(ErrorCode::kType, "--env takes NAME=VALUE", "",
                               "for example: --env NCCL_DEBUG=INFO"));
    } else if (config::looks_secret(variable)) {
      out.push_back(plan_error(ErrorCode::kUnsafe,
                               strf("--env {} looks like a secret", variable.substr(0, equals)),
                               "flags are stored in the run's folder",
                               "Hub and object store credentials are read from your environment"));
    }
  }
  if (const auto address = net::parse_address(flags.text("syncer-public-addr", "a:1"));
      !address || address->port == 0 || address->port == 65535) {
    out.push_back(plan_error(ErrorCode::kType, "--syncer-public-addr takes HOST:PORT",
                             "the relay uses the next port", "for example: lab.example:29400"));
  }
  if (flags.integer("external-learners") > 0 &&
      (flags.on("lockstep") || flags.text("roster") == "fixed" ||
       (flags.text("data-sharding") == "static" && !config::is_rl(flags)))) {
    out.push_back(plan_error(
        ErrorCode::kConflict,
        "--external-learners excludes --lockstep, --roster fixed and --data-sharding static",
        "external islands can join and leave at any time", "remove one of the flags"));
  }
  if (const std::string place = control_store_of(flags); !place.empty()) {
    flags.set("control-store", {place, place, flags.find("control-store")->origin});
  }
  return out;
}

bool costs_money(const RunRecord& record) {
  return !clouds_of(record).empty() || (record.has_head() && head_offer(record).slot.is_rented());
}

Checked check_providers(Launch& launch, const Context& context) {
  return fail_if_any({check_access(launch.record, launch.notes, context)});
}

Checked arrange_islands(Launch& launch, const ChosenFleet& chosen) {
  RunRecord& record = launch.record;
  FlagValues& flags = record.flags;
  Notes& notes = launch.notes;
  YETO_TRY(fail_if_any({chosen.errors}));
  record.store_usd_h = chosen.store_usd_h;
  record.last_download_usd = chosen.last_download_usd;
  notes.insert(notes.end(), chosen.notes.begin(), chosen.notes.end());
  launch.estimate = chosen.estimate;
  record.islands = chosen.slots;
  if (config::is_rl(flags)) {
    set_rl_sync(flags);  // The planner or a pool of hosts may have added trainers.
  }
  const std::size_t trainers = parse_fleet(flags.text("gpu")).fleet.slots.size();
  for (std::size_t seat = 0; seat < chosen.slots.size(); ++seat) {
    if (flags.has("teacher-island") && seat + 1 == chosen.slots.size()) {
      record.specs[static_cast<int>(seat)] = {.role = IslandRole::kTeacher,
                                              .program = {"-m", "yeto.rl.teacher_island"},
                                              .heartbeat = HeartbeatSource::kFile};
    } else if (seat >= trainers) {
      record.specs[static_cast<int>(seat)] = {.role = IslandRole::kRollout,
                                              .program = {"-m", "yeto.rl.rollout"},
                                              .heartbeat = HeartbeatSource::kFile};
    }
    if (const Slot& slot = chosen.slots[seat];
        slot.cloud != "local" || slot.nodes > 1 || !slot.others.empty()) {
      record.offers[static_cast<int>(seat)] = chosen.offers[seat];
    }
  }
  YETO_TRY(fit_flags(record, notes));
  settle_expert_rank(launch, chosen.model);
  YETO_TRY(check_capabilities(record, chosen.model));
  // A fleet that the planner chose has not been checked yet.
  return fail_if_any({island_refusals(flags), launch_conflicts(flags, trainers)});
}

Status arrange_nodes(Launch& launch) {
  YETO_TRY(place_controller(launch.record, launch.notes));
  YETO_TRY(check_node_flags(launch.record));
  YETO_TRY(check_image_keys(launch.record));
  apply_images(launch.record, launch.notes);
  return Unit{};
}

Checked place_islands(Launch& launch, const Context& context) {
  RunRecord& record = launch.record;
  FlagValues& flags = record.flags;
  for (const FlagName flag : kFleetFlags) {
    YETO_TRY(spell_out_hosts(flags, flag));
  }
  if (gets_default_stores(flags) && !flags.has("control-store")) {
    choose_control_store(flags, launch.notes);  // The plan depends on it.
  }
  use_default_rl_store(flags);
  const DataSize data = has_known_links(flags) ? measure_data(flags, context) : DataSize{};
  YETO_TRY(arrange_islands(launch, choose_fleet(flags, data)));
  YETO_TRY(arrange_nodes(launch));
  if (record.has_nodes()) {
    // This refuses files that may not be sent, before anything is created.
    YETO_ASSIGN(const auto files, input_files(flags));
    YETO_TRY(costs_money(record) ? size_machines(record, files, data) : Unit{});
  }
  if (flags.has("control-store") && !contacts_nothing(flags)) {
    if (const Result<RunPaths> earlier = context.registry.find(flags.text("cluster-prefix"))) {
      retry_storing_end(*earlier);
    }
    YETO_TRY(check_name(flags.text("control-store"), flags.text("cluster-prefix")));
  }
  add_warnings(record, launch.estimate.get(), launch.notes);
  if (contacts_nothing(flags)) {
    return Unit{};
  }
  drop_unusable_substitutes(launch, context);
  return check_providers(launch, context);
}

}  // namespace yeto::fleet::ops
