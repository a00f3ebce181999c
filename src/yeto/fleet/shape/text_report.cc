// SPDX-License-Identifier: Apache-2.0
#include <algorithm>
#include <map>
#include <set>

#include "yeto/base/format.h"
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

// Where the memory of a card goes, for the island that needs most of its card.
std::string terms_text(const std::vector<Island>& islands) {
  const Island* const fullest = &fullest_of(islands);
  const MemoryEstimate& memory = fullest->fitted.memory;
  std::string out = strf("\nmemory per GPU on island {}, in GB:", fullest - islands.data());
  for (const MemoryTerm& term : memory.terms) {
    out += term.bytes > 0 ? strf(" {} {:.1f},", term.name, term.bytes / kGb) : "";
  }
  return out + strf(" runtime {:.1f}\n", memory.runtime_bytes / kGb);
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
  for (const Island& island : plan.islands) {
    spec.slots.push_back(island.slot);
  }
  return strf("--gpu '{}'", spec.text());
}

}  // namespace

const Island& fullest_of(const std::vector<Island>& islands) {
  return *std::ranges::max_element(islands, {}, [](const Island& one) {
    return one.fitted.memory.total_bytes() / one.memory_gb.value_or(1e9);
  });
}

std::string offer_table(const ShapeAnswer& answer) {
  const Plan& plan = answer.plan;
  return model_text(answer) + islands_text(plan) + terms_text(plan.islands) + "\n" +
         sources_text(answer) + together_text(answer) + search_text(plan);
}

std::string shape_text(const ShapeAnswer& answer) {
  const Plan& plan = answer.plan;
  std::string out =
      plan.islands.empty() ? model_text(answer) + search_text(plan) : offer_table(answer);
  if (plan.offers > 0 && !plan.islands.empty()) {
    out += strf("fleet      {}\n", gpu_text(plan));
  }
  for (const Plan& next : plan.next_best) {
    out += strf("next best  {:.0f} TFLOPs for {:.2f} $/h: {}\n", *next.figures.tflops,
                *next.figures.usd_h, gpu_text(next));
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
  return answer.chosen.errors.empty()
             ? out + "to launch  repeat this command with --data and --apply\n"
             : out;
}

}  // namespace yeto::fleet
