// SPDX-License-Identifier: Apache-2.0
#include <algorithm>

#include "shape.h"
#include "yeto/base/digest.h"
#include "yeto/base/json_impl.h"
#include "yeto/fleet/spec/config.h"

namespace yeto::apps {
namespace {

using Json = nlohmann::ordered_json;
using fleet::Island;

constexpr double kGb = 1e9;

template <class T>
Json or_null(const std::optional<T>& value) {
  return value ? Json(*value) : Json(nullptr);
}
Json or_null(const std::string& text) { return text.empty() ? Json(nullptr) : Json(text); }
Json or_null(double value) { return value > 0 ? Json(value) : Json(nullptr); }

Json memory_json(const Island& island) {
  const fleet::MemoryEstimate& memory = island.fitted.memory;
  Json terms = Json::object();
  for (const fleet::MemoryTerm& term : memory.terms) {
    terms[std::string(term.name)] = term.bytes / kGb;
  }
  terms["runtime"] = memory.runtime_bytes / kGb;
  const fleet::TrainShape& train = island.fitted.train;
  return {
      {"fits", island.memory_gb ? Json(island.fitted.fits && island.fits_host()) : Json(nullptr)},
      {"per_gpu_gb", memory.total_bytes() / kGb},
      {"card_gb", or_null(island.memory_gb)},
      {"host_need_gb", island.host_need_gb},
      {"host_gb", or_null(island.host_gb)},
      {"margin", memory.margin},
      {"kappa", memory.kappa},
      {"terms", std::move(terms)},
      {"micro_batch_size", train.micro_batch},
      {"gradient_checkpointing", train.checkpointing},
      {"shard", train.sharded ? "fsdp" : "ddp"}};
}

Json price_json(const Island& island) {
  const fleet::Offer none;
  const fleet::Offer& offer = island.offer == nullptr ? none : *island.offer;
  return {{"usd_h", or_null(island.usd_h)},
          {"source", or_null(offer.source)},
          {"as_of", or_null(offer.as_of)},
          {"age_s", or_null(offer.age_s)},
          {"stale", island.offer == nullptr ? Json(nullptr) : Json(offer.stale)},
          {"doubt", or_null(offer.doubt)}};
}

Json card_json(const fleet::Card& card, const std::string& cloud) {
  return {{"name", card.name},
          {"rented_as", or_null(card.rented_as.of(cloud))},
          {"tflops", or_null(card.tflops)},
          {"bandwidth_gb_s", or_null(card.bandwidth_gb_s)},
          {"link", card.link},
          {"compute_capability", or_null(card.compute_capability)},
          {"min_driver", or_null(card.min_driver)},
          {"bf16", card.bf16},
          {"nf4", card.nf4},
          {"confidence", card.confidence},
          {"notes", or_null(card.notes)}};
}

Json learned_json(const fleet::Learned& one) {
  return {{"value", one.value}, {"records", one.records}};
}

const char* score_state(const Island& island) {
  if (!island.capacity.score) {
    return "unknown";
  }
  return fleet::catalogue().cloud(island.slot.cloud)->stock ? "constant" : "told";
}

Json island_json(const Island& island, const fleet::Share* share) {
  const bool rented = island.offer != nullptr;
  return {{"slot", island.slot.text()},
          {"key", rented ? Json(pinned_to(*island.offer, {.count = island.offer->cards}).text())
                         : Json(nullptr)},
          {"count", 1},  // an entry for each seat
          {"cloud", island.slot.cloud},
          {"region", or_null(rented ? island.offer->region : island.slot.region)},
          {"zone", or_null(rented ? island.offer->zone : island.slot.zone)},
          {"instance_type", rented ? Json(island.offer->instance_type) : Json(nullptr)},
          {"nodes", island.slot.nodes},
          {"gpu", island.slot.gpu.empty()
                      ? Json(nullptr)
                      : card_json(*fleet::catalogue().card(island.slot.gpu), island.slot.cloud)},
          {"gpus_per_node", island.slot.count},
          {"spot", rented ? Json(island.offer->spot) : Json(nullptr)},
          {"score", or_null(island.capacity.score)},
          {"score_state", score_state(island)},
          {"vcpus_free", or_null(island.capacity.vcpus_free)},
          {"price", price_json(island)},
          {"on_demand_usd_h", or_null(island.usd_h_on_demand)},
          {"est_price_per_hour", or_null(island.usd_h)},
          {"memory", memory_json(island)},
          {"eff_tflops", or_null(island.tflops)},
          {"tokens_per_s", or_null(island.pace.tokens_per_s)},
          {"h_eff", share == nullptr ? Json(nullptr) : Json(share->interval_steps)},
          {"worth", share == nullptr ? Json(nullptr) : Json(share->worth)},
          {"bound_by", share == nullptr ? Json(nullptr) : Json(share->bound_by)},
          {"availability", island.live},
          {"reclaim",
           {{"rate_h", island.reclaims.rate_h},
            {"exposure_h", island.reclaims.exposure_h},
            {"events", island.reclaims.events}}},
          {"mfu", learned_json(island.mfu)},
          {"provision_s", learned_json(island.provision_s)},
          {"setup_s", learned_json(island.setup_s)},
          {"link",
           {{"up_mbit", island.pace.link.up_bit_s / 1e6},
            {"down_mbit", island.pace.link.down_bit_s / 1e6},
            {"rtt_ms", island.pace.link.round_trip_s * 1000},
            {"records", island.link_records}}}};
}

Json model_json(const SizedModel& model) {
  const fleet::ModelShape& shape = model.shape;
  return {{"name", model.name},
          {"source", model.source},
          {"family", or_null(shape.family)},
          {"parameters", shape.parameters},
          {"active_parameters", shape.active}};
}

Json priors_json(const fleet::Priors& priors) {
  Json out = Json::object();
#define YETO_PRIOR(name, value, meaning) out[#name] = priors.name;
#include "yeto/fleet/plan/priors.def"
#undef YETO_PRIOR
  return out;
}

template <class List, class Make>
Json list_of(const List& list, Make make) {
  Json out = Json::array();
  for (const auto& one : list) {
    out.push_back(make(one));
  }
  return out;
}

Json offer_json(const PricedSlot& offer) {
  return {{"slot", offer.slot.text()}, {"usd_h", offer.usd_h}};
}

Json rejection_json(const fleet::Rejection& one) {
  return {{"key", one.offer},
          {"code", one.code},
          {"reason", one.reason},
          {"detail", or_null(one.detail)}};
}

Json refusal_json(const fleet::FlagError& one) {
  return {{"code", error_name(one.code)}, {"what", one.what}};
}

Json next_json(const fleet::Plan& plan) {
  return {{"slots", list_of(plan.islands, [](const Island& one) { return one.slot.text(); })},
          {"total_eff_tflops", or_null(plan.figures.tflops)},
          {"est_cost_per_hour", or_null(plan.figures.usd_h)},
          {"hours", or_null(plan.figures.hours)},
          {"cost_total", or_null(plan.figures.usd)}};
}

Json argv_json(const fleet::FlagValues& flags) {
  std::vector<std::string> words = fleet::launch_arguments(flags);
  words.insert(words.begin(), {"yeto", "launch"});
  return flags.has("gpu") ? Json(words) : Json(nullptr);
}

// A file for --config.
Json config_json(const fleet::FlagValues& flags) {
  Json out;
  for (const auto& [name, setting] : flags.all()) {
    const fleet::FlagSpec* const spec = fleet::find_flag(fleet::kLaunch, name);
    if (spec != nullptr && is_config_key(*spec) && setting.origin != "default" &&
        setting.origin != "preset") {
      out[name] = spec->repeats ? Json(flags.list(name)) : Json(setting.text);
    }
  }
  return out;
}

// Of all that decides a plan, but for the ages of prices and the memory of this machine.
std::string inputs_digest(const ShapeAnswer& answer) {
  const fleet::Job& job = answer.request.job;
  std::vector<std::string> market(job.market->closed.begin(), job.market->closed.end());
  for (const fleet::Offer& one : job.market->offers) {
    market.push_back(strf("{} {} {} {}", pinned_to(one, {.count = one.cards}).text(), one.usd_h,
                          one.vcpus.value_or(-1), one.host_gib.value_or(-1)));
  }
  std::ranges::sort(market);
  Json all = Json::array({YETO_VERSION, config_json(answer.asked), model_json(answer.model),
                          answer.model.revision, priors_json(job.priors), job.history.records,
                          answer.calibration, market});
  for (const auto& [ask, told] : job.market->capacity) {
    all.push_back(Json::array({ask.pool.cloud, ask.pool.region, ask.pool.instance_type,
                               ask.pool.spot, ask.nodes, or_null(told.score),
                               or_null(told.vcpus_free), told.quota, told.zones}));
  }
  const std::string text = all.dump(-1, ' ', false, Json::error_handler_t::replace);
  return hex(sha256(as_bytes_view(std::string_view(text))));
}

}  // namespace

std::string shape_json(const ShapeAnswer& answer) {
  const fleet::PlanRequest& request = answer.request;
  const fleet::Plan& plan = answer.plan;
  const fleet::Figures& figures = plan.figures;
  Json islands = Json::array();
  for (std::size_t i = 0; i < plan.islands.size(); ++i) {
    islands.push_back(
        island_json(plan.islands[i], figures.together ? &figures.together->shares[i] : nullptr));
    islands.back()["offers"] = list_of(answer.chosen.offers[i], offer_json);
  }
  const auto together = [&](double fleet::Together::* part) {
    return figures.together ? Json((*figures.together).*part) : Json(nullptr);
  };
  Json memory = plan.islands.empty() ? Json::object() : memory_json(fullest_of(plan.islands));
  memory["mode"] = answer.model.shape.is_known() ? "full" : "coarse";
  Json out = {
      {"schema", "yeto.shape/1"},
      {"model", model_json(answer.model)},
      {"revision", or_null(answer.model.revision)},
      {"weights_gb_bf16", 2 * answer.model.shape.parameters / kGb},
      {"memory", memory},
      {"shard", memory.value("shard", Json())},
      {"trained_values", fleet::trained_values(answer.model.shape, request.job.train)},
      {"target",
       {{"budget_per_hour", or_null(request.usd_h_max)},
        {"flops", or_null(request.tflops_min)},
        {"tokens", or_null(request.tokens)},
        {"max_hours", or_null(request.hours_max)},
        {"max_cost", or_null(request.usd_max)}}},
      {"islands", std::move(islands)},
      {"total_eff_tflops", or_null(figures.tflops)},
      {"tokens_per_s", together(&fleet::Together::tokens_per_s)},
      {"merge_interval_s", together(&fleet::Together::interval_s)},
      {"hours", or_null(figures.hours)},
      {"est_cost_per_hour", or_null(figures.usd_h)},
      {"budget_cost_with_margin",
       figures.usd_h ? Json(request.budgeted(*figures.usd_h)) : Json(nullptr)},
      {"price_margin", request.margin},
      {"head_cost_per_hour", request.head_usd_h},
      {"egress_usd_h", figures.egress_known ? or_null(figures.egress_usd_h) : Json(nullptr)},
      {"egress_usd_h_min", or_null(figures.egress_usd_h)},
      {"cost_total", or_null(figures.usd)},
      {"quorum", figures.quorum},
      {"p_quorum", figures.quorum_live},
      {"offers", plan.offers},
      {"binding", plan.binding},
      {"rejections", list_of(plan.rejected, rejection_json)},
      {"proved", plan.proved},
      {"gap", plan.gap},
      {"ways_out", plan.ways_out},
      {"next_best", list_of(plan.next_best, next_json)},
      {"refusals", list_of(answer.chosen.errors, refusal_json)},
      {"warnings", answer.chosen.notes},
      {"inputs_sha256", inputs_digest(answer)},
      {"launch_argv", argv_json(answer.launch)},
      {"launch_config", config_json(answer.launch)},
      {"constants", priors_json(request.job.priors)}};
  return out.dump(2, ' ', false, Json::error_handler_t::replace) + "\n";
}

}  // namespace yeto::apps
