// SPDX-License-Identifier: Apache-2.0
#include <algorithm>

#include "yeto/base/digest.h"
#include "yeto/base/json_impl.h"
#include "yeto/config/config.h"
#include "yeto/fleet/plan/quantized_base.h"
#include "yeto/fleet/shape/cost_limit.h"
#include "yeto/fleet/shape/idle_gpus.h"
#include "yeto/fleet/shape/layouts.h"
#include "yeto/fleet/shape/savings.h"
#include "yeto/fleet/shape/shape.h"
#include "yeto/fleet/shape/training.h"
#include "yeto/fleet/shape/work_at_risk.h"

namespace yeto::fleet {
namespace {

using yeto::or_null;
Json or_null(double value) { return value > 0 ? Json(value) : Json(nullptr); }

Json terms_json(const MemoryEstimate& memory) {
  Json terms = Json::object();
  for (const MemoryTerm& term : memory.terms) {
    terms[std::string(term.name)] = term.bytes / kGb;
  }
  terms["runtime"] = memory.runtime_bytes / kGb;
  return terms;
}

Json memory_json(const Island& island) {
  const MemoryEstimate& memory = island.fitted.memory;
  const TrainShape& train = island.fitted.train;
  const LongRows& rows = island.long_rows;
  const bool is_unknown = train.checkpointing && island.fitted.recomputed_layers == 0;
  return {{"fits",
           island.memory_gb ? Json(island.fitted.fits && island.may_fit_host()) : Json(nullptr)},
          {"per_gpu_gb", memory.total_bytes() / kGb},
          {"card_gb", or_null(island.memory_gb)},
          {"host_need_gb", island.host_need_gb},
          {"host_gb", or_null(island.host_gb)},
          {"margin", memory.margin},
          {"kappa", memory.kappa},
          {"terms", terms_json(memory)},
          {"micro_batch_size", train.micro_batch},
          {"gradient_checkpointing", train.checkpointing},
          {"pass_tokens", train.tokens()},
          {"recomputed_layers", is_unknown ? Json() : Json(island.fitted.recomputed_layers)},
          {"shard", train.sharded ? "fsdp" : "ddp"},
          {"context_parallel", static_cast<int>(rows.gpus)},
          {"split_above_tokens", rows.gpus > 1 ? Json(rows.above_tokens) : Json()},
          {"tiled_mlp", rows.is_tiled},
          {"offloaded_layers", rows.offloaded_layers},
          {"offloaded_gb", rows.offloaded_bytes / kGb},
          {"streamed_layers", rows.weights.streamed_layers},
          {"offloaded_weights_gb", rows.weights.host_bytes / kGb}};
}

Json price_json(const Island& island) {
  const Offer none;
  const Offer& offer = island.offer == nullptr ? none : *island.offer;
  return {{"usd_h", island.slot.is_slurm() ? Json() : or_null(island.usd_h)},
          {"source", or_null(offer.source)},
          {"as_of", or_null(offer.as_of)},
          {"age_s", or_null(offer.age_s)},
          {"age_days", or_null(age_days(offer))},
          {"stale", island.offer == nullptr ? Json(nullptr) : Json(offer.stale)},
          {"doubt", or_null(offer.doubt)}};
}

Json card_json(const Card& card, const std::string& cloud) {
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

Json learned_json(const Learned& one) { return {{"value", one.value}, {"records", one.records}}; }

const char* score_state(const Island& island) {
  if (!island.capacity.score) {
    return "unknown";
  }
  return catalogue().cloud(island.slot.cloud)->stock ? "constant" : "told";
}

Json layout_json(const Island& island) {
  if (!island.layout) {
    return nullptr;
  }
  return {{"tensor_parallel", island.layout->tensor_parallel},
          {"pipeline_parallel", island.layout->pipeline_parallel},
          {"expert_parallel", island.layout->expert_parallel}};
}

Json island_json(const Island& island, const Share* share) {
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
                      : card_json(*catalogue().card(island.slot.gpu), island.slot.cloud)},
          {"gpus_per_node", island.slot.count},
          {"spot", rented ? Json(island.offer->spot) : Json(nullptr)},
          {"score", or_null(island.capacity.score)},
          {"score_state", score_state(island)},
          {"vcpus_free", or_null(island.capacity.vcpus_free)},
          {"price", price_json(island)},
          {"on_demand_usd_h", or_null(island.usd_h_on_demand)},
          {"est_price_per_hour", or_null(island.usd_h)},
          {"backend", or_null(island.backend)},
          {"layout", layout_json(island)},
          {"memory", memory_json(island)},
          {"eff_tflops", or_null(island.tflops)},
          {"tokens_per_s", or_null(island.pace.tokens_per_s)},
          {"step_s", or_null(island.pace.step_s)},
          {"step_tokens", or_null(island.pace.step_tokens)},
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
  const ModelShape& shape = model.shape;
  Json out = {{"name", model.name},
              {"source", model.source},
              {"family", or_null(shape.family)},
              {"parameters", shape.parameters},
              {"active_parameters", shape.active}};
  if (shape.format != WeightFormat::kPlain) {
    out["weight_format"] = std::string(weight_format_name(shape.format));
    out["download_gb"] = download_bytes(shape) / kGb;
  }
  return out;
}

Json priors_json(const Job& job) {
  Json out = Json::object();
  const auto add = [&](const std::string& name, double value) {
    if (job.rl || !name.starts_with("rl_")) {
      out[name] = value;
    }
  };
#define YETO_PRIOR(name, value, meaning) add(#name, job.priors.name);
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

Json rejection_json(const Rejection& one) {
  return {{"key", one.offer},
          {"code", one.code},
          {"reason", one.reason},
          {"detail", or_null(one.detail)}};
}

Json refusal_json(const FlagError& one) {
  return {{"code", error_name(one.code)},
          {"what", one.what},
          {"why", one.why},
          {"why_is_place", one.why_is_place},
          {"hint", one.hints}};
}

Json engines_json(const Engines& engines) {
  return {{"count", engines.count},
          {"gpus_each", engines.gpus},
          {"per_gpu_gb", engines.memory.total_bytes() / kGb},
          {"reserved_gb", or_null(engines.reserved_bytes / kGb)},
          {"terms", terms_json(engines.memory)},
          {"kv_bytes_per_token_and_gpu", engines.kv_token_bytes},
          {"kv_needed_gb", engines.kv_needed_bytes / kGb},
          {"responses_at_once", engines.responses_at_once}};
}

Json rl_island_json(const Island& island) {
  const RlUse& use = island.rl;
  Json trainer;
  if (use.trains()) {
    trainer = memory_json(island);
    trainer.erase("shard");
    trainer["devices"] = island.fitted.train.cards;
    trainer["backend"] = use.backend;
    trainer["offloaded_gb"] = use.offloaded_bytes / kGb;
    trainer["runtime"] = use.kind == TrainerKind::kNative ? "native"
                         : use.kind == TrainerKind::kFsdp ? "fsdp"
                                                          : "megatron";
  }
  return {{"slot", island.slot.text()},
          {"role", use.role_name()},
          {"peak_gb_per_device", use.peak_bytes / kGb},
          {"trainer", trainer},
          {"engines", use.engines.count > 0 ? engines_json(use.engines) : Json()}};
}

// Null without a fleet. What depends on an unknown speed is null too.
Json rl_plan_json(const PlanRequest& request, const Plan& plan) {
  if (!plan.figures.rl) {
    return nullptr;
  }
  const RlFigures& rl = *plan.figures.rl;
  const auto timed = [&](double value) { return rl.rounds_h > 0 ? Json(value) : Json(); };
  Json flags = Json::object();
  for (const auto& [flag, value] : layout_flags({}, rl.layout)) {
    flags[flag] = value;
  }
  return {{"placement", rl.placement},
          {"max_policy_age", request.job.rl->policy_age},
          {"backend", plan.islands.front().rl.backend},
          {"backend_reason", or_null(rl_backend_reason(request.job, plan))},
          {"layout_flags", flags},
          {"rounds_per_h", timed(rl.rounds_h)},
          {"seconds_per_round",
           {{"generation", timed(rl.generate_s)},
            {"training", timed(rl.train_s)},
            {"release", timed(rl.release_s)},
            {"sync", timed(rl.sync_s)}}},
          {"islands", list_of(plan.islands, rl_island_json)},
          {"traffic",
           {{"release_format", rl.bytes.release},
            {"release_upload_bytes", rl.bytes.release_up},
            {"release_download_bytes", rl.bytes.release_down},
            {"sample_bytes", rl.bytes.samples},
            {"syncer_bytes_per_h", timed(rl.sync_bytes_h)},
            {"releases_usd_h", timed(rl.releases_usd_h)},
            {"samples_usd_h", timed(rl.samples_usd_h)},
            {"syncer_usd_h", timed(rl.sync_usd_h)},
            {"all_prices_known", rl.rounds_h > 0 && rl.prices_known}}},
          {"budgeted_usd_h", plan.figures.usd_h ? Json(request.budgeted(plan.figures)) : Json()},
          {"hours", or_null(plan.figures.hours)},
          {"cost_total", or_null(plan.figures.usd)}};
}

Json setting_json(const ShapeAnswer& answer, const TrafficSetting& setting) {
  const auto& loss = setting.loss_percent;
  return {{"flag", setting.flag},
          {"value", setting.value},
          {"picked",
           std::ranges::count(answer.picks, config::FlagText{setting.flag, setting.value}) > 0},
          {"effect", setting.effect},
          {"loss_percent_far", loss ? Json((*loss)[0]) : Json()},
          {"loss_percent_near", loss ? Json((*loss)[1]) : Json()},
          {"loss_source", loss ? Json(kLossSource) : Json()}};
}

Json job_json(const ShapeAnswer& answer, const PlanRequest& request, const Plan& plan) {
  const std::optional<JobTotal> total = job_total(request, plan, job_size(answer));
  const auto range = job_range(request, plan, job_size(answer));
  if (!total || !range) {
    return nullptr;
  }
  const auto& [low, high] = *range;
  const CostParts& parts = total->parts;
  const Json parts_json = {{"islands", parts.islands},        {"head", parts.head},
                           {"traffic", parts.traffic},        {"storage", parts.storage},
                           {"last_download", parts.delivery}, {"kept", parts.kept}};
  const WeightTransfers& transfers = plan.figures.transfers;
  const double newcomers_h =
      total->training_hours * transfers.newcomers_share / (1 + transfers.newcomers_share);
  return {{"work", work_text(answer.model, *total)},
          {"hours", total->hours},
          {"start_hours", total->start_hours},
          {"training_hours", total->training_hours},
          {"transfers",
           {{"initial_hours", transfers.first_s / kHour},
            {"newcomer_hours", newcomers_h},
            {"final_hours", transfers.final_s / kHour},
            {"usd", transfers.usd(total->training_hours)}}},
          {"versions",
           {{"evaluations", total->versions.evaluations},
            {"evaluation_hours", total->versions.evaluation_s / kHour},
            {"uploads", total->versions.uploads},
            {"upload_wait_hours", total->versions.upload_wait_s / kHour},
            {"usd", total->versions.traffic_usd}}},
          {"download_hours", plan.figures.ending.download_s / kHour},
          {"usd", or_null(total->usd)},
          {"usd_parts", total->usd ? parts_json : Json()},
          {"hours_low", low.hours},
          {"hours_high", high.hours},
          {"usd_low", or_null(low.usd)},
          {"usd_high", or_null(high.usd)}};
}

Json default_limit_json(const ShapeAnswer& answer) {
  const std::optional<CostLimit> limit = default_cost_limit(answer);
  return limit ? Json{{"usd", limit->usd},
                      {"usd_on_fallbacks", limit->highest_usd()},
                      {"reason", limit->reason}}
               : Json();
}

// Sets rounds_per_h, tokens_per_s, images_per_s or clips_per_s, if the speed is known.
void add_speed_json(const SizedModel& model, const Figures& figures, Json& out) {
  if (figures.together) {
    out[strf("{}_per_s", work_unit(model))] = in_work_units(model, figures.together->tokens_per_s);
  } else if (figures.rl && figures.rl->rounds_h > 0) {
    out["rounds_per_h"] = figures.rl->rounds_h;
  }
}

Json training_json(const ShapeAnswer& answer, const PlanRequest& request, const Plan& plan) {
  const std::optional<PlannedTraining> training = planned_training(answer, request, plan);
  if (!training) {
    return nullptr;
  }
  return {{"batch_tokens", training->batch_tokens},
          {"batch_examples", or_null(training->batch_examples)},
          {"steps", or_null(training->steps)},
          {"learning_rate", or_null(training->learning_rate)}};
}

Json purchase_json(const ShapeAnswer& answer, const std::optional<Purchase>& purchase) {
  if (!purchase) {
    return nullptr;
  }
  const auto& [request, plan] = *purchase;
  Json out = {{"slots", list_of(plan.islands, [](const Island& one) { return one.slot.text(); })},
              {"total_usd_h", total_usd_h(request, plan.figures)},
              {"training", training_json(answer, request, plan)},
              {"job", job_json(answer, request, plan)}};
  add_speed_json(answer.model, plan.figures, out);
  return out;
}

Json idle_json(const ShapeAnswer& answer) {
  if (!answer.idle) {
    return nullptr;
  }
  const auto& [fewer, larger] = *answer.idle;
  Json out = {{"fewer_gpus", purchase_json(answer, fewer)},
              {"larger_batch", purchase_json(answer, larger)}};
  if (fewer) {
    out["fewer_gpus"]["flag"] = fewer_gpus_flag(*fewer);
  }
  if (larger) {
    out["larger_batch"]["flag"] = larger_batch_flag(answer.asked, *larger);
  }
  return out;
}

Json relative_json(const ShapeAnswer& answer) {
  if (const std::optional<Effort> ratio = relative_to_single(answer)) {
    return {{"hours", ratio->hours}, {"usd", ratio->usd}};
  }
  return nullptr;
}

Json with_bucket_json(const ShapeAnswer& answer) {
  Json out = purchase_json(answer, answer.with_bucket);
  if (answer.with_bucket) {
    out["flag"] = bucket_flag(*answer.with_bucket);
    out["work_at_risk_s"] = or_null(work_at_risk_s(answer.with_bucket->plan));
  }
  return out;
}

Json backups_json(const BackupFigures& backups) {
  const auto interval = [](double every_s) { return every_s > 0 ? Json(every_s) : Json(); };
  return {{"islands", backups.islands},
          {"island_every_s", interval(backups.island_every_s)},
          {"launcher_every_s", interval(backups.launcher_every_s)},
          {"first_usd", backups.first_usd}};
}

// Null without a fleet. Prices leave out the traffic whose price is unknown.
Json cost_json(const ShapeAnswer& answer) {
  const Job& job = answer.request.job;
  const Figures& figures = answer.plan.figures;
  if (answer.plan.islands.empty()) {
    return nullptr;
  }
  const auto only_if = [](bool known, double value) { return known ? Json(value) : Json(); };
  const bool priced = figures.usd_h.has_value();
  const bool timed = figures.egress_usd_h.has_value();
  const auto setting = [&](const TrafficSetting& one) { return setting_json(answer, one); };
  return {{"islands_usd_h", or_null(figures.usd_h)},
          {"head_usd_h", answer.request.head_usd_h},
          {"traffic_usd_h", only_if(timed, figures.traffic_usd_h())},
          {"copies_usd_h", only_if(timed, figures.copies_usd_h)},
          {"backups_usd_h", only_if(timed, figures.backups.usd_h)},
          {"storage_usd_h", figures.storage.usd_h()},
          {"total_usd_h", only_if(priced, total_usd_h(answer.request, figures))},
          {"budgeted_usd_h", only_if(priced, answer.request.budgeted(figures))},
          {"all_prices_known", priced && timed && figures.egress_known &&
                                   figures.storage.is_known && figures.ending.is_known},
          {"default_max_cost", default_limit_json(answer)},
          {"stop_at_usd", or_null(answer.stop_at_usd)},
          {"syncer", syncer_place(job)},
          {"head_instance_type", or_null(job.exchange.head.instance_type)},
          {"exchange", exchange_name(job.exchange.mode)},
          {"exchange_reason", or_null(answer.exchange_reason)},
          {"other_exchange", purchase_json(answer, answer.other_exchange)},
          {"push_bytes", job.exchange.values * job.exchange.bytes_up},
          {"broadcast_bytes", job.exchange.values * job.exchange.bytes_down},
          {"checkpoint_bytes", job.checkpoint_bytes()},
          {"failures", or_null(planned_work_at_risk(answer))},
          {"state_to_bucket", job.exchange.to_bucket},
          {"with_bucket", with_bucket_json(answer)},
          {"discard_checkpoint_saves_usd", or_null(discard_saving_usd(answer))},
          {"settings", list_of(traffic_settings(answer), setting)},
          {"job", job_json(answer, answer.request, answer.plan)},
          {"single_machine", purchase_json(answer, answer.single)},
          {"relative_to_single", relative_json(answer)},
          {"training", training_json(answer, answer.request, answer.plan)},
          {"trained_target_share", or_null(answer.data.trained_share)},
          {"idle", idle_json(answer)},
          {"with_weights", purchase_json(answer, answer.with_weights)},
          {"quickest", purchase_json(answer, answer.quickest)}};
}

// Null in RL, and where a speed is unknown.
Json worth_json(const Figures& figures) {
  if (!figures.together) {
    return nullptr;
  }
  return {{"tokens_per_s", figures.together->worth_tokens_per_s},
          {"share", figures.together->worth_share()},
          {"busy", figures.together->busy},
          {"per_token", figures.together->worth_tokens_per_s / figures.together->tokens_per_s},
          {"source", kLossSource}};
}

Json next_json(const Plan& plan) {
  return {{"slots", list_of(plan.islands, [](const Island& one) { return one.slot.text(); })},
          {"total_eff_tflops", or_null(plan.figures.tflops)},
          {"worth", worth_json(plan.figures)},
          {"est_cost_per_hour", or_null(plan.figures.usd_h)},
          {"hours", or_null(plan.figures.hours)},
          {"cost_total", or_null(plan.figures.usd)}};
}

Json argv_json(const FlagValues& flags) {
  std::vector<std::string> words = config::launch_arguments(flags);
  words.insert(words.begin(), {"yeto", "launch"});
  return flags.has("gpu") ? Json(words) : Json(nullptr);
}

// A file for --config.
Json config_json(const FlagValues& flags) {
  Json out;
  for (const auto& [name, setting] : flags.all()) {
    const config::FlagSpec* const spec = config::find_flag(config::kLaunch, name);
    if (spec != nullptr && config::is_config_key(*spec) && setting.origin != "default" &&
        setting.origin != "preset") {
      out[name] = spec->repeats ? Json(flags.list(FlagName::unchecked(name))) : Json(setting.text);
    }
  }
  return out;
}

// Of all that decides a plan, but for the ages of prices and the memory of this machine.
std::string inputs_digest(const ShapeAnswer& answer) {
  const Job& job = answer.request.job;
  std::vector<std::string> market(job.market->closed.begin(), job.market->closed.end());
  for (const Offer& one : job.market->offers) {
    market.push_back(strf("{} {} {} {}", pinned_to(one, {.count = one.cards}).text(), one.usd_h,
                          one.vcpus.value_or(-1), one.host_gib.value_or(-1)));
  }
  market.insert(market.end(), job.market->opted_in.begin(), job.market->opted_in.end());
  std::ranges::sort(market);
  Json all = Json::array({YETO_VERSION, config_json(answer.asked), model_json(answer.model),
                          answer.model.revision, priors_json(job), job.history.records,
                          answer.calibration, market});
  for (const auto& [ask, told] : job.market->capacity) {
    all.push_back(Json::array({ask.pool.cloud, ask.pool.region, ask.pool.instance_type,
                               ask.pool.spot, ask.nodes, or_null(told.score),
                               or_null(told.vcpus_free), told.quota, told.zones}));
  }
  const std::string text = compact_json(all);
  return hex(sha256(as_bytes_view(std::string_view(text))));
}

}  // namespace

std::string shape_json(const ShapeAnswer& answer) {
  const PlanRequest& request = answer.request;
  const Plan& plan = answer.plan;
  const Figures& figures = plan.figures;
  Json islands = Json::array();
  for (std::size_t i = 0; i < plan.islands.size(); ++i) {
    islands.push_back(
        island_json(plan.islands[i], figures.together ? &figures.together->shares[i] : nullptr));
    islands.back()["offers"] = list_of(answer.chosen.offers[i], offer_json);
  }
  const auto together = [&](double Together::* part) {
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
      {"trained_values", trained_values(answer.model.shape, request.job.train)},
      {"target",
       {{"budget_per_hour", or_null(request.usd_h_max)},
        {"flops", or_null(request.tflops_min)},
        {"tokens", or_null(request.tokens)},
        {"max_hours", or_null(request.hours_max)},
        {"max_cost", or_null(request.usd_max)}}},
      {"islands", std::move(islands)},
      {"total_eff_tflops", or_null(figures.tflops)},
      {"tokens_per_s", together(&Together::tokens_per_s)},
      {"worth", worth_json(figures)},
      {"work_at_risk_s", or_null(work_at_risk_s(plan))},
      {"head_work_at_risk_s", or_null(head_work_at_risk_s(answer))},
      {"backups", backups_json(figures.backups)},
      {"merge_interval_s", together(&Together::interval_s)},
      {"hours", or_null(figures.hours)},
      {"est_cost_per_hour", or_null(figures.usd_h)},
      {"budget_cost_with_margin",
       figures.usd_h ? Json(request.budgeted(*figures.usd_h)) : Json(nullptr)},
      {"price_margin", request.margin},
      {"head_cost_per_hour", request.head_usd_h},
      {"egress_usd_h", figures.egress_known ? or_null(figures.egress_usd_h) : Json(nullptr)},
      {"egress_usd_h_min", or_null(figures.egress_usd_h)},
      {"cost_total", or_null(figures.usd)},
      {"cost", cost_json(answer)},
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
      {"constants", priors_json(request.job)}};
  if (answer.model.shape.is_diffusion()) {
    add_speed_json(answer.model, figures, out);
  }
  if (request.job.rl) {
    out["rl"] = rl_plan_json(request, plan);
    for (std::size_t i = 0; i < plan.next_best.size(); ++i) {
      out["next_best"][i]["rl"] = rl_plan_json(request, plan.next_best[i]);
    }
  }
  return json_document(out);
}

std::string cost_estimate_json(const ShapeAnswer& answer) {
  return json_document(cost_json(answer));
}

std::string rl_estimate_json(const ShapeAnswer& answer) {
  return json_document(rl_plan_json(answer.request, answer.plan));
}

}  // namespace yeto::fleet
