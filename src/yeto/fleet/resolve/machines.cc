// SPDX-License-Identifier: Apache-2.0
// What rented machines get: their images, disks and time to set up.
#include <cmath>

#include "yeto/base/json_impl.h"
#include "yeto/base/transfer_time.h"
#include "yeto/base/words.h"
#include "yeto/config/conditions.h"
#include "yeto/fleet/control/settings.h"
#include "yeto/fleet/control/stored_cuts.h"
#include "yeto/fleet/resolve/rules.h"
#include "yeto/fleet/shape/work_at_risk.h"
#include "yeto/fleet/spec/run_place.h"

namespace yeto::fleet {
namespace {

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
  const std::vector<Slot> choices = all_machines(record);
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
void allow_time_to_fetch(Draft& run, double bytes) {
  const FlagValues& flags = run.flags();
  const Nanos usual = CoreConfig{}.setup_timeout;
  const double needed = seconds(usual / 2 + transfer_time(static_cast<std::uint64_t>(bytes)));
  if (!flags.given("setup-timeout") && needed > flags.number("setup-timeout", seconds(usual))) {
    run.set("setup-timeout", strf("{:.0f}", needed));
  }
}

// Sizes that the user has given stay.
void grow_disks(Draft& run, double bytes) {
  RunRecord& record = run.record;
  const FlagValues& flags = record.flags;
  if (flags.given("disk-size")) {
    return;
  }
  const auto grown = [&](const std::string& gb) {
    return strf("{:.0f}", number_of(gb).value_or(0) + bytes / 1e9);
  };
  run.set("disk-size", grown(flags.text("disk-size")));
  for (auto& [seat, offers] : record.offers) {
    for (PricedSlot& offer : offers) {
      if (offer.slot.has("disk") &&
          !record.islands.at(static_cast<std::size_t>(seat)).has("disk")) {
        offer.slot.options["disk"].value = grown(offer.slot.options["disk"].value);
      }
    }
  }
}

void add_warnings(const RunRecord& record, const ShapeAnswer* estimate, Notes& notes) {
  if (!record.offers.empty() && (estimate == nullptr || planned_work_at_risk(*estimate).empty())) {
    const Figures figures = estimate == nullptr ? Figures{} : estimate->plan.figures;
    notes.push_back(work_at_risk(record.flags, record.trainer_seats(), figures));
  }
  for (const Slot& slot : all_machines(record)) {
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
  if (record.islands.empty()) {
    notes.emplace_back(
        "machines that join provide the initial weights and the result's other files, "
        "so give tickets only to machines that you trust");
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

}  // namespace

Status configure_machines(Draft& run) {
  YETO_TRY(check_node_flags(run.record));
  YETO_TRY(check_image_keys(run.record));
  apply_images(run.record, run.notes);
  add_warnings(run.record, run.estimate.get(), run.notes);
  return Unit{};
}

Status size_machines(Draft& run) {
  RunRecord& record = run.record;
  const FlagValues& flags = record.flags;
  for (auto& [seat, offers] : record.offers) {
    std::erase_if(offers, [&](const PricedSlot& one) {
      return run.facts.unusable_clouds.contains(one.slot.cloud);
    });
  }
  if (!run.facts.workload || !costs_money(record)) {
    return Unit{};
  }
  Workload workload = *run.facts.workload;
  const double examples = run.estimate ? run.estimate->data.examples.value_or(0) : 0;
  allow_time_to_fetch(run, run.facts.input_bytes);
  workload.disks.input_bytes += run.facts.input_bytes + examples * workload.model.cache_bytes;
  const DiskSizes disks = disk_sizes(workload, seats_with_cuts(record));
  const std::string island_gb = strf("{:.0f}", disks.island_gb);
  for (const auto& [flag, gb] : {std::pair(FlagName("disk-size"), disks.head_gb),
                                 {FlagName("syncer-memory"), workload.syncer_bytes() / kGb}}) {
    if (flags.text(flag) == "auto") {
      run.set(flag, strf("{:.0f}", std::ceil(gb)));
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

void allow_for_images_and_parent(Draft& run) {
  const std::optional<Workload>& workload = run.facts.workload;
  if (!run.sizes_disks || !workload || !costs_money(run.record)) {
    return;
  }
  if (const auto bytes = number_in(try_parse_json(run.record.check_json), "image_cache_bytes")) {
    allow_time_to_fetch(run, *bytes);
    // The download, the token cache's copy of each image, and another one while that is written.
    grow_disks(run, 3 * *bytes);
  }
  if (const auto bytes = number_in(try_parse_json(run.record.check_json), "hub_bytes")) {
    allow_time_to_fetch(run, *bytes);
    grow_disks(run, *bytes);
  }
  if (run.facts.parent_bytes > 0 && !config::is_diffusion(run.flags())) {
    // Merging the frozen tensors may rewrite every weight file.
    const double start_model = (workload->dtype == "fp32" ? 4 : 2) * workload->model.parameters;
    constexpr double kCopiesPerSnapshot = 4;  // The parent's values, trained ones and two moments.
    constexpr double kOtherCopies = 4;  // The parent, the merge's input, the result and its export.
    const double snapshots = run.flags().number("snapshot-keep") + 1;
    grow_disks(run, start_model +
                        (snapshots * kCopiesPerSnapshot + kOtherCopies) * run.facts.parent_bytes);
  }
}

}  // namespace yeto::fleet
