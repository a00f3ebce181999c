// SPDX-License-Identifier: Apache-2.0
// A start that is not the usual one: on kept machines, or after a build of Yeto on the head node.
#include "yeto/base/words.h"
#include "yeto/fleet/control/settings.h"
#include "yeto/fleet/resolve/rules.h"

namespace yeto::fleet {
namespace {

constexpr std::string_view kKeptPrefix = "kept:";
constexpr double kHandOverS = 45;       // Until the new controller and the nodes have met.
constexpr double kSizeTolerance = 1.1;  // Sizes of disks and memory are estimates with a margin.

Slot slot_of(const Rental& island) { return parse_fleet(island.offer).fleet.slots.at(0); }

// "sft" becomes "sft-2", and that "sft-3".
std::string next_name(const std::string& name) {
  const std::size_t dash = name.rfind('-');
  const std::string last = dash == name.npos ? "" : name.substr(dash + 1);
  const bool is_exponent = dash != name.npos && dash >= 2 && name[dash - 1] == 'e' &&
                           name[dash - 2] >= '0' && name[dash - 2] <= '9';  // As in lr1e-4.
  const bool has_number = !is_exponent && !last.empty() && last.size() < 4 &&
                          last.find_first_not_of("0123456789") == last.npos;
  return has_number ? strf("{}-{}", name.substr(0, dash), std::stoi(last) + 1) : name + "-2";
}

Status check_size(const char* what, const std::string& needed_gb, const std::string& kept_gb,
                  const char* flag) {
  const std::optional<double> kept = number_of(kept_gb);
  if (!kept || number_of(needed_gb).value_or(0) <= kSizeTolerance * *kept) {
    return Unit{};
  }
  return fail(ErrorCode::kConflict,
              strf("the run needs about {} GB of {}, but the kept machine has {}", needed_gb, what,
                   kept_gb),
              "--gpu", strf("rent new machines, or try these with --{} {}", flag, kept_gb));
}

}  // namespace

std::string kept_run_name(const FlagValues& flags) {
  const std::string first = split(flags.text("gpu"), ',').front();
  return first.starts_with(kKeptPrefix) ? first.substr(kKeptPrefix.size()) : "";
}

Result<FlagValues> with_kept_machines(FlagValues flags, const KeptRun& kept) {
  const FlagValues& before = kept.record.flags;
  for (const FlagName flag :
       FlagNames{"syncer-region", "syncer-public-addr", "syncer-instance-type", "controller",
                 "model-store", "learner-image"}) {
    if (flags.given(flag) && flags.text(flag) != before.text(flag)) {
      return fail(ErrorCode::kConflict,
                  strf("--{} cannot change on the machines of run {}", flag, kept.record.name), "",
                  "remove the flag, or rent new machines");
    }
    if (before.has(flag)) {
      flags.set(flag, *before.find(flag));
    }
  }
  // With a given price, the planner does not look for a smaller head.
  if (before.number("syncer-memory", 0) >= kUsualHeadGb && !flags.given("head-cost")) {
    flags.set("head-cost", {before.text("head-cost"), "", "argv"});
  }
  // A lost machine is replaced as in the earlier run, with a disk that fits this one.
  FleetSpec fleet;
  for (const Rental& island : kept.islands) {
    Slot& slot = fleet.slots.emplace_back(slot_of(island));
    slot.options.erase("disk");
    Slot usual = kept.record.islands.at(static_cast<std::size_t>(island.seat));
    const std::vector<Slot> others = std::exchange(usual.others, {});
    if (usual.text() != slot.text()) {
      slot.others.push_back(usual);
    }
    slot.others.insert(slot.others.end(), others.begin(), others.end());
  }
  const std::string given = flags.text("gpu");
  const std::string more = given.substr(std::min(given.find(','), given.size()));
  flags = with_spelling(std::move(flags), {{"gpu", fleet.text() + more}});
  if (!flags.given("cluster-prefix")) {  // The earlier run still has its name.
    flags = with_flags(std::move(flags), {{"cluster-prefix", next_name(kept.record.name)}});
  }
  return without_capacity_check(flags);  // The cloud may have no other such machine.
}

Status use_kept_machines(Draft& run) {
  if (!run.facts.kept) {
    return Unit{};
  }
  const KeptRun& kept = *run.facts.kept;
  for (int seat = 0; const Rental& island : kept.islands) {
    std::vector<PricedSlot>& offers = run.record.offers.at(seat++);
    const Slot slot = slot_of(island);
    YETO_TRY(
        check_size("disk", offers.front().slot.option("disk"), slot.option("disk"), "disk-size"));
    const double traffic_usd_h = offers.front().traffic_usd_h;
    std::erase_if(offers, [&](const PricedSlot& one) { return one.slot.text() == island.offer; });
    offers.insert(offers.begin(), {slot, island.usd_h, traffic_usd_h});
  }
  for (const auto& [flag, what] : {std::pair(FlagName("disk-size"), "disk on the head node"),
                                   {FlagName("syncer-memory"), "memory on the head node"}}) {
    const std::string size = kept.record.flags.text(flag);
    YETO_TRY(check_size(what, run.flags().text(flag), size, strf("{}", flag).c_str()));
    run.set(flag, size);
  }
  run.set("head-cost", kept.record.flags.text("head-cost"));
  run.notes.push_back(strf("the run takes the head node and the islands of run {}, which then ends",
                           kept.record.name));
  return Unit{};
}

void estimate_start_up(Draft& run) {
  const std::optional<KeptRun>& kept = run.facts.kept;
  if (!run.estimate || !(kept || run.facts.head_must_build)) {
    return;
  }
  ShapeAnswer answer = *run.estimate;
  answer.request.job.head_must_build = run.facts.head_must_build;
  for (std::size_t seat = 0;
       kept && seat < std::min(kept->islands.size(), answer.plan.islands.size()); ++seat) {
    Island& island = answer.plan.islands[seat];
    island.provision_s = {kHandOverS};
    if (kept->record.flags.text("model") == run.flags().text("model")) {
      island.setup_s = {std::min(kLoadS, island.setup_s.value)};
    }
  }
  run.estimate = std::make_shared<ShapeAnswer>(std::move(answer));
}

}  // namespace yeto::fleet
