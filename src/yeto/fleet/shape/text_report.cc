// SPDX-License-Identifier: Apache-2.0
#include <algorithm>
#include <map>
#include <set>

#include "yeto/base/format.h"
#include "yeto/config/config.h"
#include "yeto/fleet/shape/shape.h"

namespace yeto::fleet {
namespace {

// "8.03 B", "41.9 M".
std::string count_text(double count) {
  return count >= 1e12  ? strf("{:.3g} T", count / 1e12)
         : count >= 1e9 ? strf("{:.3g} B", count / 1e9)
         : count >= 1e6 ? strf("{:.3g} M", count / 1e6)
                        : strf("{:.0f}", count);
}

std::string usd_text(std::optional<double> usd) { return usd ? strf("{:.2f}", *usd) : "-"; }

std::string model_text(const ShapeAnswer& answer) {
  const ModelShape& model = answer.model.shape;
  const Job& job = answer.request.job;
  std::string out =
      strf("model      {}: {} parameters{} ({})\n", answer.model.name, count_text(model.parameters),
           model.active < model.parameters ? strf(", {} active per token", count_text(model.active))
                                           : "",
           answer.model.source);
  out += strf("training   {}{}: {} trainable parameters, sequence length {:.0f}\n",
              job.train.full ? "full fine-tuning" : strf("LoRA rank {:.0f}", job.train.lora_r),
              job.train.nf4 ? " on a 4-bit base model" : "",
              count_text(trained_values(model, job.train)), job.train.seq_len);
  return out;
}

// How a card gets by: "23.4 of 80 GB".
std::string memory_text(const Island& island) {
  const double need = island.fitted.memory.total_bytes() / kGb;
  return island.memory_gb ? strf("{:.1f} of {:.0f} GB{}", need, *island.memory_gb,
                                 island.fitted.fits ? "" : " NO")
                          : strf("{:.1f} GB", need);
}

// "4", and a mark for what else makes it fit.
std::string rows_text(const TrainShape& train) {
  return strf("{:.0f}{}{}", train.micro_batch, train.checkpointing ? "*" : "",
              train.sharded ? "/" : "");
}

std::string islands_text(const Plan& plan) {
  const std::vector<Island>& islands = plan.islands;
  const auto& together = plan.figures.together;
  std::size_t width = 7;
  bool again = false;
  bool shared = false;
  for (const Island& island : islands) {
    width = std::max(width, island.slot.text().size());
    again = again || island.fitted.train.checkpointing;
    shared = shared || island.fitted.train.sharded;
  }
  std::string out = strf("\n{:<6} {:<{}} {:>17} {:>5} {:>8} {:>9} {:>5} {:>6} {:>9} {:>4}\n",
                         "island", "machine", width, "memory per GPU", "batch", "$/h", "on demand",
                         "score", "TFLOPs", "tokens/s", "H");
  for (std::size_t seat = 0; seat < islands.size(); ++seat) {
    const Island& island = islands[seat];
    const double speed = island.pace.tokens_per_s;
    out += strf("{:<6} {:<{}} {:>17} {:>5} {:>8} {:>9} {:>5} {:>6} {:>9} {:>4}\n", seat,
                island.slot.text(), width, memory_text(island), rows_text(island.fitted.train),
                usd_text(island.usd_h), usd_text(island.usd_h_on_demand),
                island.capacity.score ? strf("{:g}", *island.capacity.score) : "-",
                speed > 0 ? strf("{:.0f}", island.tflops) : "-",
                speed > 0 ? strf("{:.0f}", speed) : "-",
                together ? strf("{:.0f}", together->shares[seat].interval_steps) : "-");
  }
  out += again ? "* with gradient checkpointing\n" : "";
  out += shared ? "/ sharded with FSDP\n" : "";
  return out;
}

std::string terms_list(const MemoryEstimate& memory) {
  std::string out;
  for (const MemoryTerm& term : memory.terms) {
    out += term.bytes > 0 ? strf(" {} {:.1f},", term.name, term.bytes / kGb) : "";
  }
  return out + strf(" runtime {:.1f}", memory.runtime_bytes / kGb);
}

// Where the memory of a card goes, for the island that needs most of its card.
std::string terms_text(const std::vector<Island>& islands) {
  const Island* const fullest = &fullest_of(islands);
  return strf("\nmemory per GPU on island {}, in GB:{}\n", fullest - islands.data(),
              terms_list(fullest->fitted.memory));
}

std::string together_text(const ShapeAnswer& answer) {
  const Figures& figures = answer.plan.figures;
  std::string out;
  if (figures.together) {
    out += strf("total      {:.0f} tokens/s, {:.0f} TFLOPs; each fragment is merged every {}\n",
                figures.together->tokens_per_s, *figures.tflops,
                human_seconds(figures.together->interval_s));
  }
  if (figures.usd_h) {
    out += strf("price      {:.2f} $/h for the islands, {:.2f} for the syncer, {}{} for egress\n",
                *figures.usd_h, answer.request.head_usd_h, figures.egress_known ? "" : "at least ",
                usd_text(figures.egress_usd_h));
  }
  const Job& job = answer.request.job;
  out += strf("syncer     {}{}{}\n", job.syncer_cloud, job.syncer_region.empty() ? "" : "/",
              job.syncer_region);
  out += strf("quorum     at least {} of {} islands are up {:.1f} % of the time\n", figures.quorum,
              answer.plan.islands.size(), 100 * figures.quorum_live);
  if (figures.hours) {
    out += strf("for {} tokens: {:.1f} h and {} $, including a price margin of {:.0f} %\n",
                count_text(*answer.request.tokens), *figures.hours, usd_text(figures.usd),
                100 * answer.request.margin);
  }
  return out;
}

std::string search_text(const Plan& plan) {
  if (plan.offers == 0) {
    return "";
  }
  std::string out;
  for (const std::string& limit : plan.binding) {
    out += strf("{}{}", out.empty() ? "limited by " : ", ", limit);
  }
  std::set<const Offer*> shown;
  for (const Island& island : plan.islands) {
    shown.insert(island.offer);
  }
  out += strf("{}offers     {} of {} shown", out.empty() ? "" : "\n", shown.size(), plan.offers);
  std::map<std::string, int> reasons;
  for (const Rejection& rejection : plan.rejected) {
    ++reasons[rejection.reason];
  }
  for (const auto& [reason, offers] : reasons) {
    out += strf("\n           {}: {}", offers, reason);
  }
  out += "\n";
  if (!plan.proved && plan.islands.empty()) {
    out += "           the search stopped early; a suitable fleet may still exist\n";
  } else if (!plan.proved) {
    out +=
        strf("           the search stopped early; the best fleet may be up to {:.1f} % better\n",
             100 * plan.gap);
  }
  return out;
}

// What earlier runs have put in the place of assumptions; empty if nothing.
std::string history_text(const Island& island) {
  std::string out;
  const auto add = [&](int records, const std::string& text) {
    out += records > 0 ? strf("; {} (samples: {})", text, records) : "";
  };
  if (const Reclaims& lost = island.reclaims; lost.exposure_h > 0) {
    out = strf("; {} preempted in {:.1f} h ({:.2g} per hour)", lost.events, lost.exposure_h,
               lost.rate_h);
  }
  add(island.mfu.records, strf("MFU {:.0f} %", 100 * island.mfu.value));
  add(island.provision_s.records, "provisioned in " + human_seconds(island.provision_s.value));
  add(island.setup_s.records, "set up in " + human_seconds(island.setup_s.value));
  add(island.link_records, strf("{:.0f} Mbit/s upload", island.pace.link.up_bit_s / 1e6));
  return out.erase(0, 2);
}

// Where each price is from, and what else may be rented.
std::string sources_text(const ShapeAnswer& answer) {
  std::string out;
  for (std::size_t seat = 0; seat < answer.plan.islands.size(); ++seat) {
    if (const Offer* const offer = answer.plan.islands[seat].offer) {
      const std::string age = offer->age_s ? strf("fetched {} ago", human_seconds(*offer->age_s))
                              : offer->as_of.empty() ? "no date"
                                                     : offer->as_of;
      out += strf("island {:<3} {}{} in {}: {}, {}{}\n", seat, offer->spot ? "spot " : "",
                  offer->instance_type, offer->region.empty() ? offer->cloud : offer->region,
                  offer->source, age, offer->stale ? ", stale" : "");
    }
    if (const std::string seen = history_text(answer.plan.islands[seat]); !seen.empty()) {
      out += strf("island {:<3} in your runs: {}\n", seat, seen);
    }
    if (const std::vector<PricedSlot>& offers = answer.chosen.offers[seat]; offers.size() > 1) {
      const auto dearest =
          std::ranges::max_element(offers.begin() + 1, offers.end(), {}, &PricedSlot::usd_h);
      out += strf("           {} fallback offers for island {}, up to {:.2f} $/h\n",
                  offers.size() - 1, seat, dearest->usd_h);
    }
  }
  return out;
}

std::string gpu_text(const Plan& plan) {
  FleetSpec spec;
  FleetSpec rollout;
  for (const Island& island : plan.islands) {
    (island.rl.trains() ? spec : rollout).slots.push_back(island.slot);
  }
  const std::string layout = plan.figures.rl ? layout_text({}, plan.figures.rl->layout) : "";
  return strf("--gpu '{}'", spec.text()) +
         (rollout.slots.empty() ? "" : strf(" --rl-rollout-fleet '{}'", rollout.text())) +
         (layout.empty() ? "" : " " + layout);
}

// "about 120 rounds/h for 31.40 $/h", with syncer and traffic but without the price margin.
std::string rl_headline(const PlanRequest& request, const Figures& figures) {
  const RlFigures& rl = *figures.rl;
  return strf(
      "{}, {} for {}", rl.placement,
      rl.rounds_h > 0 ? strf("about {:.{}f} rounds/h", rl.rounds_h, rl.rounds_h < 10 ? 1 : 0)
                      : "at an unknown speed",
      figures.usd_h ? strf("{:.2f} $/h", *figures.usd_h + request.head_usd_h + rl.traffic_usd_h())
                    : "an unknown price");
}

std::string rl_plan_text(const ShapeAnswer& answer) {
  const PlanRequest& request = answer.request;
  const Figures& figures = answer.plan.figures;
  const RlFigures& rl = *figures.rl;
  std::string out = strf("plan       {}\n", rl_headline(request, figures));
  if (figures.usd_h) {
    out += strf(
        "price      {:.2f} $/h for the islands, {:.2f} for the syncer, {}{} for traffic; {:.2f} "
        "with the price margin\n",
        *figures.usd_h, request.head_usd_h, rl.prices_known ? "" : "at least ",
        usd_text(figures.egress_usd_h), request.budgeted(figures));
  }
  if (figures.hours) {
    out += strf("total      {:.0f} rounds take {} with start-up, and cost up to {} $\n",
                request.job.rl->rounds.value_or(0), human_seconds(*figures.hours * kHour),
                usd_text(figures.usd));
  }
  if (const std::string layout = layout_text({}, rl.layout); !layout.empty()) {
    out += strf("layout     {}\n", layout);
  }
  out += model_text(answer);
  out += strf("round      {:.0f} responses per trainer", request.job.rl->samples());
  if (rl.rounds_h > 0) {
    out += strf(
        ": generation {}, training {}, release {}{}{}", human_seconds(rl.generate_s),
        human_seconds(rl.train_s), human_seconds(rl.release_s),
        rl.sync_s > 0 ? ", synchronization " + human_seconds(rl.sync_s) : "",
        rl.placement != "colocated" && request.job.rl->policy_age > 0 ? ", which overlap" : "");
  }
  if (const auto& better = answer.better;
      better && answer.chosen.errors.empty() && better->rounds_h > 1.1 * rl.rounds_h) {
    out += strf("\nfaster     about {:.0f} rounds/h on the same machines with {}", better->rounds_h,
                layout_text(rl.layout, better->layout));
  }
  return out + "\n";
}

// A line for each island, and the parts of its memory unless the island before has the same.
std::string rl_islands_text(const std::vector<Island>& islands) {
  std::string out;
  std::string before;
  for (std::size_t seat = 0; seat < islands.size(); ++seat) {
    const Island& island = islands[seat];
    const RlUse& use = island.rl;
    const TrainShape& train = island.fitted.train;
    out += strf(
        "island {:<3} {} on {}, {} $/h: {:.1f} of {} GB per device{}, {:.0f} GB of host memory\n",
        seat, use.trains() ? "trainer" : "rollout", island.slot.text(), usd_text(island.usd_h),
        use.peak_bytes / kGb, island.memory_gb ? strf("{:.0f}", *island.memory_gb) : "unknown",
        island.fitted.fits || !island.memory_gb ? "" : " (does not fit)", island.host_need_gb);
    std::string parts;
    if (use.trains()) {
      parts += strf("           trainer, {:.0f} x {:.1f} GB ({}{}):{}\n", train.cards,
                    island.fitted.memory.total_bytes() / kGb,
                    use.kind == TrainerKind::kMegatron ? "Megatron"
                    : train.sharded                    ? "FSDP"
                                                       : "not sharded",
                    train.checkpointing ? ", gradient checkpointing" : "",
                    terms_list(island.fitted.memory));
    }
    if (const Engines& engines = use.engines; engines.count > 0) {
      parts += strf("           {} engine{}, each {} x {:.1f} GB with a batch of {:.0f}:{}\n",
                    engines.count, engines.count == 1 ? "" : "s", engines.gpus,
                    engines.memory.total_bytes() / kGb, engines.responses_at_once,
                    terms_list(engines.memory));
    }
    out += parts == before ? "" : parts;
    before = parts;
  }
  return out;
}

std::string rl_traffic_text(const RlFigures& rl) {
  const auto price = [&](double usd_h) { return usd_h > 0 ? strf(", {:.2f} $/h", usd_h) : ""; };
  return strf("releases   {}: per round {} from a trainer, and {} to each island with engines{}\n",
              rl.bytes.release, human_bytes(rl.bytes.release_up),
              human_bytes(rl.bytes.release_down), price(rl.releases_usd_h)) +
         strf("samples    {} per round and trainer{}\n", human_bytes(rl.bytes.samples),
              price(rl.samples_usd_h)) +
         strf("syncer     {}{}\n",
              rl.trainers == 1  ? "no traffic until the end, since there is one trainer"
              : rl.rounds_h > 0 ? human_bytes(rl.sync_bytes_h) + " per hour"
                                : "unknown traffic",
              price(rl.sync_usd_h)) +
         "estimates  speeds and GPU memory rest on assumptions that were never measured on a GPU\n";
}

// The command that starts the planned machines. Unlike --apply it has no fallback offers.
std::string launch_line(const ShapeAnswer& answer) {
  constexpr std::string_view kPlain =
      "ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789_-+=.,:/@%";
  FlagValues flags = answer.asked;
  for (const char* flag : kSearchFlags) {
    flags.forget(flag);
  }
  std::string out = "yeto launch";
  if (!flags.has("gpu")) {
    for (const auto& [flag, value] : layout_flags({}, answer.plan.figures.rl->layout)) {
      flags.forget(flag);
    }
    out += " " + gpu_text(answer.plan);
  }
  for (const std::string& word : config::launch_arguments(flags)) {
    std::string quoted = "'";
    for (const char c : word) {
      quoted += c == '\'' ? std::string("'\\''") : std::string(1, c);
    }
    out += " " + (word.find_first_not_of(kPlain) == word.npos ? word : quoted + "'");
  }
  const bool rewarded = flags.has("reward-function") || flags.has("rl-env") ||
                        flags.has("custom-agent-function-path");
  return out + (flags.has("data") ? "" : " --data PROMPTS") +
         (rewarded ? "" : " --reward-function MODULE:NAME");
}

}  // namespace

const Island& fullest_of(const std::vector<Island>& islands) {
  return *std::ranges::max_element(islands, {}, [](const Island& one) {
    return one.fitted.memory.total_bytes() / one.memory_gb.value_or(1e9);
  });
}

std::vector<std::pair<std::string, std::string>> layout_flags(const Layout& from,
                                                              const Layout& to) {
  std::vector<std::pair<std::string, std::string>> out;
  for (const auto& [flag, size] : {std::pair("rl-rollout-gpus", &Layout::rollout_gpus),
                                   {"rollout-num-gpus-per-engine", &Layout::engine_gpus},
                                   {"tensor-parallel", &Layout::tensor_parallel},
                                   {"pipeline-parallel", &Layout::pipeline_parallel},
                                   {"expert-parallel", &Layout::expert_parallel}}) {
    if (to.*size != from.*size) {
      out.emplace_back(flag, std::to_string(to.*size));
    }
  }
  if (to.native && !from.native) {
    out.emplace_back("rl-backend", "native");
  }
  if (to.fsdp && !from.fsdp) {
    out.emplace_back("shard", "fsdp");
  }
  return out;
}

std::string layout_text(const Layout& from, const Layout& to) {
  std::string out;
  for (const auto& [flag, value] : layout_flags(from, to)) {
    out += strf("{}--{} {}", out.empty() ? "" : " ", flag, value);
  }
  return out;
}

std::string offer_table(const ShapeAnswer& answer) {
  const Plan& plan = answer.plan;
  if (plan.figures.rl) {
    return rl_plan_text(answer) + "\n" + rl_islands_text(plan.islands) + "\n" +
           rl_traffic_text(*plan.figures.rl) + "\n" + sources_text(answer) + search_text(plan);
  }
  return model_text(answer) + islands_text(plan) + terms_text(plan.islands) + "\n" +
         sources_text(answer) + together_text(answer) + search_text(plan);
}

std::string shape_text(const ShapeAnswer& answer) {
  const Plan& plan = answer.plan;
  std::string out =
      plan.islands.empty() ? model_text(answer) + search_text(plan) : offer_table(answer);
  if (plan.offers > 0 && !plan.islands.empty() && !plan.figures.rl) {
    out += strf("fleet      {}\n", gpu_text(plan));
  }
  for (const Plan& next : plan.next_best) {
    out += strf("next best  {}: {}\n",
                next.figures.rl ? rl_headline(answer.request, next.figures)
                                : strf("{:.0f} TFLOPs for {:.2f} $/h", *next.figures.tflops,
                                       *next.figures.usd_h),
                gpu_text(next));
  }
  for (const std::string& note : answer.chosen.notes) {
    out += strf("note       {}\n", note);
  }
  for (const FlagError& error : answer.chosen.errors) {
    out += strf("\n{}\n", error.what);
    for (const std::string& hint : error.hints) {
      out += strf("  {}\n", hint);
    }
  }
  if (plan.figures.rl && answer.chosen.errors.empty()) {
    return out + strf("to launch  {}\n", launch_line(answer));
  }
  return answer.chosen.errors.empty()
             ? out + "to launch  repeat this command with --data and --apply\n"
             : out;
}

}  // namespace yeto::fleet
