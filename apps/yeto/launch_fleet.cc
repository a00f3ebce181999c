// SPDX-License-Identifier: Apache-2.0
// What `yeto launch` settles about machines before it asks for any: which hosts, which offers,
// where the controller is, and whether all of them can be reached.
#include <cmath>
#include <cstdlib>

#include "cli.h"
#include "launch.h"
#include "yeto/fleet/catalogue/words.h"
#include "yeto/fleet/control/control_store.h"
#include "yeto/fleet/control/inputs.h"
#include "yeto/fleet/control/settings.h"
#include "yeto/fleet/node/hardware.h"
#include "yeto/fleet/providers/providers.h"
#include "yeto/fleet/relay/files.h"
#include "yeto/fleet/run/commands.h"
#include "yeto/fleet/shape/shape.h"
#include "yeto/fleet/spec/hosts.h"
#include "yeto/fleet/spec/secrets.h"
#include "yeto/store/remote_store.h"

namespace yeto::apps {
namespace {

using fleet::FlagError;
using fleet::FlagValues;
using fleet::RunRecord;
using fleet::Slot;
using Notes = std::vector<std::string>;

void set_by_rule(FlagValues& flags, const char* name, std::string text) {
  flags.set(name, {std::move(text), "", "rule"});
}

// With hosts and shape: from hosts.yaml, or by asking the first host.
Result<std::vector<Slot>> spelled_out(Slot choice) {
  if (fleet::takes_any_host(choice)) {
    YETO_ASSIGN(const auto hosts, fleet::known_hosts());
    std::vector<Slot> out = fleet::on_hosts(choice, hosts);
    if (out.empty()) {
      return fail(
          ErrorCode::kCloudRule, "no hosts are known that fit " + choice.text(),
          (fleet::yeto_home() / "hosts.yaml").string(),
          "name them after @, or add lines like: - {host: me@box1, gpu: 8xh100, pool: lab}");
    }
    return out;
  }
  if (choice.gpu.empty()) {
    YETO_ASSIGN(const Slot found, fleet::Providers()
                                      .hosts.run({.slot = choice}, 0, fleet::kProbeScript)
                                      .and_then(fleet::parse_hardware)
                                      .and_then(fleet::slot_of));
    choice.gpu = found.gpu;
    choice.count = found.count;
  }
  return std::vector{choice};
}

Status spell_out_hosts(FlagValues& flags) {
  const fleet::FleetSpec given = fleet::parse_fleet(flags.text("gpu")).fleet;
  fleet::FleetSpec out;
  for (const Slot& slot : given.slots) {
    std::vector<Slot> all;
    for (const Slot& choice : choices_of(slot)) {
      YETO_ASSIGN(const std::vector<Slot> more, spelled_out(choice));
      all.insert(all.end(), more.begin(), more.end());
    }
    out.slots.push_back(all.front());
    out.slots.back().others.assign(all.begin() + 1, all.end());
  }
  if (out != given) {
    flags.set("gpu", {out.text(), flags.find("gpu")->given, flags.find("gpu")->origin});
  }
  return Unit{};
}

// Whatever a seat may be on.
std::vector<Slot> all_choices(const RunRecord& record) {
  std::vector<Slot> out;
  for (int seat = 0; seat < std::ssize(record.islands); ++seat) {
    if (record.offers.contains(seat)) {
      std::ranges::transform(record.offers.at(seat), std::back_inserter(out),
                             &fleet::PricedSlot::slot);
    } else {
      out.push_back(record.islands[static_cast<std::size_t>(seat)]);
    }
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

// Beside a result in a bucket, whose credentials the head has anyway. Empty where there is no such.
std::string store_beside(std::string output) {
  while (output.ends_with('/')) {
    output.pop_back();
  }
  const std::size_t scheme = output.find("://");
  const std::size_t last = output.rfind('/');
  const bool in_bucket =
      store::is_store_url(output) && !output.starts_with("hf:") && last > scheme + 3;
  return in_bucket ? output.substr(0, last) + "/yeto-runs" : "";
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
  if (flags.text("controller") == "auto") {
    set_by_rule(flags, "controller", far ? "head" : "local");
  }
  if (far != record.has_head()) {
    return fail(ErrorCode::kConflict,
                strf("--controller {} and --syncer-region {} exclude each other",
                     flags.text("controller"), place),
                "", "controller and syncer are on one machine: leave --controller out");
  }
  if (far && (std::ranges::count(choices, "local", &Slot::cloud) > 0 || flags.has("signing-key"))) {
    return fail(ErrorCode::kConflict, "a head has neither local: islands nor a --signing-key", "",
                "take part by yeto join and sign by yeto sign; or give --controller local");
  }
  const auto address = net::parse_address(flags.text("syncer-public-addr"));
  const bool rented_head = far && fleet::head_offer(record).slot.is_rented();
  if (!fleet::clouds_of(record).empty() && (address ? is_private(*address) : !rented_head)) {
    return fail(ErrorCode::kCloudRule, "rented machines could not reach the syncer", "",
                "give a public --syncer-public-addr HOST:PORT, or leave syncer and controller to a "
                "rented head");
  }
  if (rented_head && flags.text("control-store").starts_with('/')) {
    return fail(ErrorCode::kConflict, "a rented head cannot reach a folder as --control-store", "",
                "name a bucket");
  }
  if (rented_head && std::ranges::count(choices, "ssh", &Slot::cloud) > 0) {
    return fail(ErrorCode::kConflict, "a rented head has no login on ssh: islands", "",
                "let them take part by yeto join, or make one of them the head by --syncer-region");
  }
  if (const std::string place_of_state = store_beside(flags.text("output"));
      rented_head && !flags.has("control-store") && !place_of_state.empty()) {
    set_by_rule(flags, "control-store", place_of_state);
    notes.push_back(strf("--control-store {}: beside --output, so that the run outlives its head",
                         place_of_state));
  }
  return Unit{};
}

// What the shapes of the islands mean for other flags.
Status fit_flags(RunRecord& record, Notes& notes) {
  FlagValues& flags = record.flags;
  int fewest = std::numeric_limits<int>::max();
  std::set<int> cards_here;
  for (const Slot& slot : all_choices(record)) {
    fewest = std::min(fewest, slot.nodes * fleet::ranks_per_node(flags, slot));
    if (slot.gpu != "cpu" && (flags.given("ranks") || flags.text("device") == "cpu")) {
      return fail(ErrorCode::kConflict, strf("{} has one process on each card", slot.text()), "",
                  "leave --ranks and --device out");
    }
    if (slot.nodes > 1 && flags.has("snapshot-store")) {
      return fail(ErrorCode::kConflict,
                  strf("the nodes of {} share no disk to go on from --snapshot-store", slot.text()),
                  "", "leave the flag out");
    }
    if (slot.cloud == "local" && slot.gpu != "cpu" && cards_here.insert(slot.count).second &&
        cards_here.size() > 1) {
      return fail(ErrorCode::kConflict, "islands on this machine's cards differ in size", "",
                  "give each as many");
    }
  }
  if (fewest > 1 && !flags.given("ranks")) {
    set_by_rule(flags, "ranks", std::to_string(fewest));
  }
  const auto awaited =
      std::ranges::count_if(record.islands, [](const Slot& slot) { return !slot.has("optional"); });
  if (awaited == 0) {
    return fail(ErrorCode::kConflict, "all islands are optional", "",
                "leave the option out of one");
  }
  if (!record.offers.empty() && !flags.has("start-quorum")) {
    const bool all = flags.on("lockstep") || flags.text("roster") == "fixed";
    const std::int64_t enough =
        all ? awaited
            : std::min<std::int64_t>(
                  awaited, std::max<std::int64_t>(flags.integer("min-islands"), 3 * awaited / 4));
    set_by_rule(flags, "start-quorum", std::to_string(enough));
    notes.push_back(
        strf("--start-quorum {}: so many islands begin after {} s, if not all have come", enough,
             flags.text("start-timeout")));
  }
  return Unit{};
}

// A host that is away may come back, and the run may begin without it.
std::vector<FlagError> check_access(const RunRecord& record, Notes& notes) {
  std::vector<Slot> places = all_choices(record);
  // Hosts are reached by the head.
  std::erase_if(places, [&](const Slot& slot) {
    return slot.cloud == "local" || (slot.cloud == "ssh" && record.has_head());
  });
  if (record.has_head()) {
    places.push_back(fleet::head_offer(record).slot);
  }
  fleet::Providers providers;
  std::set<std::pair<std::string, std::vector<std::string>>> seen;
  std::vector<FlagError> out;
  std::vector<FlagError> away;
  for (const Slot& slot : places) {
    if (const Status fit =
            seen.emplace(slot.cloud, slot.hosts).second ? providers.check(slot) : Unit{};
        !fit) {
      (fit.error().code == ErrorCode::kUnreachable ? away : out)
          .push_back(fleet::flag_error_of(fit.error()));
      notes.push_back(fit.error().what);
    }
  }
  return away.size() == seen.size() ? away : out;
}

void add_warnings(const RunRecord& record, Notes& notes) {
  for (const std::string& cloud : fleet::clouds_of(record)) {
    if (!fleet::catalogue().cloud(cloud)->dead_man) {
      notes.push_back(strf(
          "{} has no timer of its own: if the controller is lost, only yeto down ends its machines",
          cloud));
    }
  }
  if (const auto end = fleet::rent_config(record).credentials_end) {
    notes.push_back(strf(
        "your credentials of aws end at {}; after that the run can neither rent nor end machines",
        utc_text(seconds(*end))));
  }
  if (record.has_head() && !fleet::head_offer(record).slot.is_rented() &&
      !fleet::clouds_of(record).empty()) {
    notes.emplace_back("a head of your own gets no files of credentials: it needs its own");
  }
  if (record.has_head() && !record.flags.has("control-store")) {
    notes.emplace_back(
        "without --control-store, head loss ends this run, and the head stays until this machine "
        "has fetched the result");
  }
}

// Of --learner-image: that of the seat, else of the region, else the one without a key.
std::string image_for(const FlagValues& flags, int seat, const Slot& slot) {
  for (const std::string& key : {strf("{}=", seat), slot.region + "=", std::string()}) {
    for (const std::string& entry : fleet::split(flags.text("learner-image"), ',')) {
      if (entry.starts_with(key) && entry.find('=', key.size()) == entry.npos) {
        return entry.substr(key.size());
      }
    }
  }
  return "";
}

Status check_image_keys(const RunRecord& record) {
  const std::vector<Slot> choices = all_choices(record);
  for (const std::string& entry : fleet::split(record.flags.text("learner-image"), ',')) {
    const std::string key = entry.substr(0, entry.find('='));
    const bool seat = std::ranges::any_of(
        record.offers, [&](const auto& one) { return std::to_string(one.first) == key; });
    if (key != entry && !seat && std::ranges::count(choices, key, &Slot::region) == 0) {
      return fail(ErrorCode::kConflict,
                  strf("--learner-image: {} is no seat and no region of this fleet", key), "",
                  "correct it, or leave it out");
    }
  }
  return Unit{};
}

// Flags about nodes that this fleet would do nothing with.
Status check_node_flags(const RunRecord& record) {
  for (const char* flag : {"keep", "keep-abandoned", "model-store"}) {
    if (record.flags.text(flag, "false") != "false" && record.offers.empty()) {
      return fail(ErrorCode::kConflict,
                  strf("--{} is about other machines, and --gpu has none", flag), "",
                  "leave it out");
    }
  }
  const std::string store = record.flags.text("model-store");
  const std::set<std::string> clouds = fleet::clouds_of(record);
  const bool mounted =
      !store.ends_with('/') && ((store.starts_with("nebius-fs://") && clouds.contains("nebius")) ||
                                (store.starts_with("modal://") && clouds.contains("modal")));
  if (!store.empty() && !mounted && !store.starts_with('/')) {
    return fail(ErrorCode::kCloudRule, "no island can mount --model-store " + store, "",
                "give nebius-fs://ID with islands on nebius, modal://VOLUME with islands on modal, "
                "or an absolute path");
  }
  if (!store.empty() && record.flags.text("model").starts_with('/')) {
    return fail(ErrorCode::kConflict,
                "--model-store holds models of the Hub, and --model is a folder", "",
                "name the model by its id");
  }
  return record.has_nodes() ? fleet::check_timeouts(record) : Unit{};
}

Status size_machines(RunRecord& record, const std::vector<std::filesystem::path>& files) {
  FlagValues& flags = record.flags;
  YETO_ASSIGN(const fleet::Workload workload, fleet::workload_of(flags));
  double disk = workload.disk_bytes();
  for (const auto& file : files) {
    disk += static_cast<double>(fleet::size_of(file));
  }
  for (const auto& [flag, bytes] : {std::pair("disk-size", std::max(150e9, disk)),
                                    {"syncer-memory", workload.syncer_bytes()}}) {
    if (flags.text(flag) == "auto") {
      set_by_rule(flags, flag, strf("{:.0f}", std::ceil(bytes / 1e9)));
    }
  }
  for (auto& [seat, offers] : record.offers) {
    for (auto& [slot, usd_h] : offers) {
      if (slot.cloud == "modal" && flags.on("modal-gpu-exact")) {
        slot.options["exact"];
      } else if (slot.is_rented() && slot.cloud != "modal") {
        slot.options.insert({"disk", {flags.text("disk-size"), {}}});
      }
      if (slot.is_rented() && flags.has("learner-cpus")) {  // also of a fleet that was found
        slot.options.insert({"cpus", {flags.text("learner-cpus"), {}}});
      }
      if (const std::string image = image_for(flags, seat, slot);
          slot.is_rented() && !image.empty() && fleet::catalogue().cloud(slot.cloud)->image) {
        slot.options.insert({"image", {image, {}}});
      }
      if (const auto errors = fleet::parse_fleet(slot.text()).errors; !errors.empty()) {
        return fail(errors.front().code, errors.front().what, slot.text());
      }
    }
  }
  return Unit{};
}

}  // namespace

std::vector<FlagError> machine_conflicts(FlagValues& flags) {
  std::vector<FlagError> out;
  for (const std::string& variable : flags.list("env")) {
    const std::size_t equals = variable.find('=');
    if (equals == variable.npos || equals == 0) {
      out.push_back(
          fleet::plan_error(ErrorCode::kType, "--env takes NAME=VALUE", "", "write it so"));
    } else if (fleet::looks_secret(variable)) {
      out.push_back(fleet::plan_error(
          ErrorCode::kUnsafe, strf("--env {} looks like a secret", variable.substr(0, equals)),
          "flags stand in the run's record",
          "tokens of the Hub and of stores are taken from your environment"));
    }
  }
  if (const auto address = net::parse_address(flags.text("syncer-public-addr", "a:1"));
      !address || address->port == 0 || address->port == 65535) {
    out.push_back(fleet::plan_error(ErrorCode::kType, "--syncer-public-addr takes HOST:PORT",
                                    "the relay takes the next port",
                                    "write for example lab.example:29400"));
  }
  if (flags.integer("external-learners") > 0 &&
      (flags.on("lockstep") || flags.text("roster") == "fixed" ||
       flags.text("data-sharding") == "static")) {
    out.push_back(fleet::plan_error(
        ErrorCode::kConflict,
        "--external-learners excludes --lockstep, --roster fixed and --data-sharding static",
        "who joins comes and goes", "leave one of them out"));
  }
  if (const std::string place = control_store_of(flags); !place.empty()) {
    flags.set("control-store", {place, place, flags.find("control-store")->origin});
  }
  return out;
}

bool costs_money(const RunRecord& record) {
  return !fleet::clouds_of(record).empty() ||
         (record.has_head() && fleet::head_offer(record).slot.is_rented());
}

std::vector<FlagError> settle_fleet(RunRecord& record, std::string& table, Notes& notes) {
  FlagValues& flags = record.flags;
  if (const Status spelled = spell_out_hosts(flags); !spelled) {
    return {fleet::flag_error_of(spelled.error())};
  }
  fleet::ChosenFleet chosen = choose_fleet(flags);
  if (!chosen.errors.empty()) {
    return chosen.errors;
  }
  table = chosen.table;
  notes.insert(notes.end(), chosen.notes.begin(), chosen.notes.end());
  record.islands = chosen.slots;
  for (std::size_t seat = 0; seat < chosen.slots.size(); ++seat) {
    if (const Slot& slot = chosen.slots[seat];
        slot.cloud != "local" || slot.nodes > 1 || !slot.others.empty()) {
      record.offers[static_cast<int>(seat)] = chosen.offers[seat];
    }
  }
  const Status settled = [&]() -> Status {
    YETO_TRY(place_controller(record, notes));
    YETO_TRY(fit_flags(record, notes));
    YETO_TRY(check_node_flags(record));
    YETO_TRY(check_image_keys(record));
    if (record.has_nodes()) {
      // Refuses what may not be sent, before anything is made.
      YETO_ASSIGN(const auto files, fleet::input_files(flags));
      YETO_TRY(costs_money(record) ? size_machines(record, files) : Unit{});
    }
    return flags.has("control-store")
               ? fleet::check_name(flags.text("control-store"), flags.text("cluster-prefix"))
               : Unit{};
  }();
  if (!settled) {
    return {fleet::flag_error_of(settled.error())};
  }
  add_warnings(record, notes);
  // Again, for a fleet that was not named.
  const std::string text = flags.text("gpu");
  std::vector<FlagError> errors = fleet::launch_refusals(fleet::parse_fleet(text).fleet, text);
  std::ranges::move(fleet::launch_conflicts(flags, record.islands.size()),
                    std::back_inserter(errors));
  return errors.empty() ? check_access(record, notes) : errors;
}

}  // namespace yeto::apps
