// SPDX-License-Identifier: Apache-2.0
// The flags of `yeto shape` as a question to the planner.
#include <unistd.h>

#include <algorithm>
#include <cmath>
#include <cstdlib>

#include "yeto/base/format.h"
#include "yeto/base/words.h"
#include "yeto/codec/codec.h"
#include "yeto/config/conditions.h"
#include "yeto/config/peft_experts.h"
#include "yeto/config/shared_rules.h"
#include "yeto/config/versions.h"
#include "yeto/data/rows/image_files.h"
#include "yeto/fleet/plan/head.h"
#include "yeto/fleet/shape/exchange.h"
#include "yeto/fleet/shape/layouts.h"
#include "yeto/fleet/shape/shape.h"
#include "yeto/fleet/shape/work_at_risk.h"
#include "yeto/fleet/spec/backends.h"
#include "yeto/fleet/spec/backups.h"
#include "yeto/fleet/spec/lasting_place.h"
#include "yeto/fleet/spec/lone_island.h"
#include "yeto/fleet/spec/run_place.h"
#include "yeto/fleet/spec/state_in_bucket.h"
#include "yeto/sync/round/durability.h"

namespace yeto::fleet {
namespace {

constexpr double kMega = 1e6;

std::optional<double> number(const FlagValues& flags, FlagName name, double unit = 1) {
  return flags.has(name) ? std::optional(flags.number(name) * unit) : std::nullopt;
}

double bytes_on_wire(const FlagValues& flags, double values) {
  const bool exact = config::is_rl(flags) && !flags.given("wire-dtype");
  std::string name = exact ? "f32" : flags.text("wire-dtype");
  if (name == "auto" && config::exchanges_gradients(flags)) {
    name = sends_float_gradients_here(flags) ? "f32" : "q4";
  } else if (compresses_weights(flags)) {
    name = "q4";
  } else if (name == "auto") {
    name = codec::codec_name(codec::default_codec(static_cast<std::uint64_t>(values)));
  }
  return name == "q2" ? kQ2Bytes : name == "q4" ? kQ4Bytes : name == "bf16" ? 2 : 4;
}

TrainShape train_shape(const FlagValues& flags) {
  const std::string optimizer = flags.text("optimizer");
  TrainShape out;
  out.full = flags.text("tuning") == "full";
  out.nf4 = flags.text("base-quantization") == "nf4";
  out.trains_projector = flags.has("train-vision");
  out.trains_tower = flags.text("train-vision") == "all";
  out.lora_r = flags.number("lora-r");
  out.expert_r = fleet_expert_rank(flags);
  const bool has_dropout =
      flags.number("lora-dropout") > 0 && config::value_or_default(flags, "training-mode") == "sft";
  out.f32_adapter = has_dropout || flags.text("fast-paths") == "off";
  out.seq_len = flags.number("seq-len");
  out.micro_batch = flags.number("micro-batch-size", 1);
  out.checkpointing = flags.text("gradient-checkpointing") == "on";
  out.savings =
      config::is_diffusion(flags)
          ? Savings::of("off", flags.text("activation-offload"), flags.text("weight-offload"))
          : Savings::of(flags.text("tiled-mlp"), flags.text("activation-offload"));
  out.sharded = flags.text("shard") == "fsdp";
  out.loss_chunk_bytes = flags.number("loss-chunk");
  const bool has_one_buffer = optimizer == "sgd" || config::exchanges_gradients(flags);
  out.moment_bytes = optimizer == "adamw-8bit" ? 2 : has_one_buffer ? 4 : 8;
  return out;
}

// Before the data is counted, the flags and the first rows of local sources tell.
bool expects_images(const FlagValues& flags) {
  data::RowsRecipe rows{.max_rows = 1000, .digests = false};
  rows.columns = data::parse_columns(flags.list("data-columns")).value_or(rows.columns);
  const auto has_images = [&](const std::string& text) {
    data::Source source;
    source.word = data::parse_source(text).value_or(data::SourceWord{});
    return !source.word.place.empty() && data::find_here(source).value_or(false) &&
           data::add_digests(source, false) &&
           data::find_image_files(rows, {source}).value_or(data::ImageFiles{}).mentioned;
  };
  return flags.has("image-max-tokens") || flags.has("image-max-pixels") ||
         flags.has("train-vision") || flags.has("image-folder") ||
         std::ranges::any_of(flags.list("data"), has_images);
}

// Names of a comma-separated flag; one that `known` does not give back is refused.
template <class Known>
std::vector<std::string> names_of(const FlagValues& flags, FlagName flag, ErrorCode code,
                                  Known known, std::vector<FlagError>& errors) {
  std::vector<std::string> out;
  const std::string text = flags.text(flag);
  std::size_t at = 0;
  for (const std::string& word : split(text, ',')) {
    const std::optional<std::string> name = known(word);
    if (name) {
      out.push_back(*name);
    } else if (!text.empty()) {
      errors.push_back({code,
                        strf("--{}: \"{}\" cannot be rented", flag, word),
                        strf("--{}", flag),
                        text,
                        at,
                        std::max<std::size_t>(word.size(), 1),
                        "the catalog of clouds and GPUs has no such offer",
                        {"remove the flag to consider all offers"}});
    }
    at += word.size() + 1;
  }
  return out;
}

void read_filters(const FlagValues& flags, PlanRequest& request, std::vector<FlagError>& errors) {
  const Catalogue& tables = catalogue();
  const auto cloud_of = [&](const std::string& word) -> std::optional<std::string> {
    const Cloud* const cloud = tables.cloud(plain_name(word));
    return cloud != nullptr && cloud->is_rented() ? std::optional(cloud->name) : std::nullopt;
  };
  request.clouds = names_of(flags, "clouds", ErrorCode::kCloudUnknown, cloud_of, errors);
  request.regions = names_of(
      flags, "regions", ErrorCode::kCloudUnknown,
      [&](const std::string& word) -> std::optional<std::string> {
        const std::size_t colon = word.find(':');
        const auto cloud = cloud_of(word.substr(0, colon));
        return word == "all" || (colon != word.npos && cloud) ? std::optional(word) : std::nullopt;
      },
      errors);
  request.cards = names_of(
      flags, "gpus", ErrorCode::kGpuUnknown,
      [&](const std::string& word) -> std::optional<std::string> {
        const Card* const card = tables.card(word);
        const bool offered =
            card != nullptr &&
            std::any_of(tables.clouds.begin(), tables.clouds.end(),
                        [&](const auto& one) { return !card->rented_as.of(one.name).empty(); });
        return offered ? std::optional(card->name) : std::nullopt;
      },
      errors);
  request.spot = !flags.on("on-demand");
  request.on_demand = !flags.on("spot");
  request.job.doubtful = flags.on("accept-price");
  request.score_min = flags.number("min-score");
  request.needs_score = flags.on("strict-capacity-check");
}

// The cloud stays empty for auto.
void read_syncer_place(const FlagValues& flags, Job& job, std::vector<FlagError>& errors) {
  const std::string text = flags.text("syncer-region");
  job.syncer_cloud.clear();
  job.syncer_region.clear();
  if (text == "auto") {
    return;
  }
  if (text == "local" || (text.starts_with("ssh:") && text != "ssh:")) {
    job.syncer_cloud = text.substr(0, text.find(':'));
    return;
  }
  std::vector<std::string> parts = split(text, '/');
  if (parts.size() == 1 && split(text, '-').size() >= 3) {  // as us-west-2 is
    parts = {"aws", text};
  }
  const Cloud* const cloud = catalogue().cloud(parts.front());
  if (parts.size() == 1) {
    parts.emplace_back();  // Any region of that cloud.
  }
  const bool known = parts.size() == 2 && cloud != nullptr && cloud->is_rented();
  if (known && cloud->head) {
    job.syncer_cloud = parts[0];
    job.syncer_region = parts[1];
    return;
  }
  FlagError error =
      plan_error(known ? ErrorCode::kCloudRule : ErrorCode::kCloudUnknown,
                 strf("--syncer-region: \"{}\" {}", text,
                      known ? "cannot host a syncer" : "is not a cloud region"),
                 "the syncer needs a persistent machine that all islands can reach",
                 "use CLOUD/REGION (such as aws/us-west-2), CLOUD, ssh:HOST or local");
  error.flag = "--syncer-region";
  error.value = text;
  error.length = text.size();
  errors.push_back(std::move(error));
}

// The syncer's place has been read.
void read_head_type(const FlagValues& flags, Job& job, std::vector<FlagError>& errors) {
  const std::string name = flags.text("syncer-instance-type");
  const std::vector<HeadType> known = head_types(job);
  job.exchange.head.instance_type = name;
  if (const auto found = std::ranges::find(known, name, &HeadType::instance_type);
      found != known.end()) {
    job.exchange.head = *found;
  } else if (!name.empty() && job.syncer_cloud.empty()) {
    errors.push_back(plan_error(
        ErrorCode::kConflict, "--syncer-instance-type needs --syncer-region",
        "an instance type belongs to one cloud", "add for example --syncer-region aws/us-east-2"));
  } else if (!name.empty() && is_rented(job.syncer_cloud) && !flags.given("head-cost")) {
    errors.push_back(plan_error(
        ErrorCode::kPrice, strf("no price is known for {} in {}", name, syncer_place(job)),
        "the price of --syncer-instance-type counts against --budget and --max-cost",
        "give it with --head-cost, or remove --syncer-instance-type"));
  }
}

Goal goal_of(const FlagValues& flags) {
  const std::string objective = flags.text("objective");
  if (objective == "worth" || (objective == "auto" && flags.has("budget") && !flags.has("flops"))) {
    return Goal::kMostWorth;
  }
  return objective == "tflops" ? Goal::kFastest
         : objective == "time" ? Goal::kSoonest
         : flags.has("tokens") ? Goal::kLeastCost
                               : Goal::kCheapest;
}

Copies copies_of(const FlagValues& flags, double values) {
  const std::string durability = flags.text("durability");
  const bool each_merge =
      durability == "commit" ||
      (durability == "auto" &&
       sync::commits_each_merge(config::exchange_of(flags), static_cast<std::uint64_t>(values)));
  const std::string outer = flags.text("outer");
  const bool rl = config::is_rl(flags);
  return {.checkpoint = {Place(checkpoint_store(flags)).cloud()},
          .checkpoint_every_s =
              each_merge && !config::trains_alone(flags) ? 0 : flags.number("checkpoint-every"),
          .momentum = !rl && outer != "sgd" && outer != "direct",
          .snapshot = {rl ? "" : Place(flags.text("snapshot-store")).cloud()},
          .snapshot_every_s = std::max(30.0, flags.number("snapshot-every")),
          .backups = needs_backups(flags),
          .wants_temporary_bucket = wants_temporary_bucket(flags),
          .backup_every_s = flags.number("snapshot-every"),
          .head_host = named_head_host(flags),
          .snapshots_kept = flags.number("snapshot-keep"),
          .output = {Place(flags.text("output")).cloud()},
          .discards_checkpoint = flags.on("discard-checkpoint")};
}

DiskNeeds disk_needs(const FlagValues& flags, const SizedModel& model) {
  const bool fetches_teacher = model.teacher && !flags.text("teacher").starts_with('/');
  return {
      number_of(flags.text("disk-size")), fetches_teacher ? 3 * model.teacher->parameters : 0,
      config::saves_versions(flags) ? static_cast<double>(config::versions_kept(flags) + 1) : 0};
}

double small_head_gb(const FlagValues& flags) {
  if (flags.has("resume-from")) {  // Its parent may have merged, which is known only later.
    return 0;
  }
#if defined(__linux__) && defined(__x86_64__)  // This machine's wheel runs on the head.
  return kSmallHeadGb;
#else
  return std::getenv("YETO_WHEELS") != nullptr ? kSmallHeadGb : kCompilingHeadGb;
#endif
}

RlWork rl_work(const FlagValues& flags) {
  const auto count = [&](FlagName flag) { return static_cast<int>(flags.integer(flag)); };
  const auto unless_auto = [&](FlagName flag) { return number_of(flags.text(flag)); };
  RlWork out;
  out.prompts = flags.number("rollout-batch-size");
  out.responses = flags.number("n-samples-per-prompt");
  out.prompt_tokens = flags.number("rollout-max-prompt-len");
  out.response_tokens = flags.number("rollout-max-response-len");
  out.mini_batches = flags.number("rl-mini-batches");
  out.update_epochs = flags.number("rl-update-epochs");
  out.distils = flags.has("teacher");
  out.reference = flags.number("rl-kl-coef") > 0;
  out.colocated_age = config::max_policy_age(flags, true);
  out.separate_age = config::max_policy_age(flags, false);
  out.policy_age = out.default_age(config::is_colocated(flags));
  out.rounds = number(flags, "total-steps");
  out.concurrency = unless_auto("rollout-concurrency");
  out.memory_fraction = unless_auto("rollout-memory-fraction");
  out.release = flags.text("rl-release-format");
  out.full_release_every = flags.number("rl-full-release-every");
  out.cut_every_rounds = number(flags, "rl-cut-every");
  out.store.cloud = Place(flags.text("rl-store")).cloud();
  out.role = !flags.has("gpu")               ? RlRole::kUndecided
             : flags.has("rl-rollout-fleet") ? RlRole::kTrainer
                                             : RlRole::kBoth;
  out.layout = {count("rl-rollout-gpus"), count("rollout-num-gpus-per-engine"),
                count("tensor-parallel"), count("pipeline-parallel"), count("expert-parallel")};
  // A server that is running has its size.
  out.free_engine = !flags.given("rollout-num-gpus-per-engine") && !flags.has("rollout-url");
  out.free_backend = flags.text("rl-backend") == "auto";
  // The algorithm's file may ask for a value head, which no Megatron has.
  out.free_parallel = !(out.free_backend && flags.has("rl-algorithm-spec") &&
                        flags.text("island-backend") != "megatron") &&
                      std::ranges::none_of(kLayoutOptions, [&](const LayoutOption& size) {
                        return flags.given(size.flag) || count(size.flag) > 1;
                      });
  out.actor_gpus = count("actor-gpus");
  out.actor_nodes = count("actor-nodes");
  out.rollout_gpus = count("rollout-num-gpus");
  return out;
}

// A prompt with its response is no longer than --seq-len, or than the model's context.
void bound_rl_lengths(const FlagValues& flags, Workload& job) {
  const double context = std::max(job.model.positions, job.model.extended_positions);
  const double longest = context > 0 ? std::min(job.train.seq_len, context) : job.train.seq_len;
  const double share = std::min(1.0, longest / (job.rl->prompt_tokens + job.rl->response_tokens));
  job.rl->prompt_tokens *= share;
  job.rl->response_tokens *= share;
  job.train.seq_len = flags.given("seq-len") ? job.train.seq_len : longest;
}

// Strict islands exchange everything at each optimizer step, and the others after each round. Only
// flags that were given count, because a launch has set the others by now and yeto shape has not.
void set_rl_exchange(const FlagValues& flags, Exchange& exchange) {
  const bool several =
      parse_fleet(flags.text("gpu")).fleet.slots.size() > 1 || flags.integer("min-islands") > 1;
  exchange.lockstep = exchange.everybody = flags.text("rl-sync-mode") == "strict";
  exchange.interval_steps =
      flags.given("sync-interval-steps") ? std::max(1.0, exchange.interval_steps) : 1;
  exchange.pipeline = several ? exchange.fragments : Exchange{}.pipeline;
}

double host_gb() {
  return static_cast<double>(::sysconf(_SC_PHYS_PAGES)) *
         static_cast<double>(::sysconf(_SC_PAGE_SIZE)) / 1e9;
}

}  // namespace

std::string checkpoint_store(const FlagValues& flags) {
  return flags.text("checkpoint-copy", flags.text("control-store", default_control_store(flags)));
}

PlanRequest plan_request(const FlagValues& flags, std::vector<FlagError>& errors) {
  PlanRequest out;
  Job& job = out.job;
  job.train = train_shape(flags);
  const bool any_batch = flags.text("micro-batch-size") == "auto";
  job.freedom.shard =
      flags.text("shard") == "auto" && !flags.on("eval-worker") && !config::is_diffusion(flags);
  job.freedom.checkpointing = flags.text("gradient-checkpointing") == "auto";
  const config::JobKind& kind = config::kind_of(flags);
  job.train.scoring_passes = kind.scoring_passes;
  job.train.sequences = kind.sequences;
  const double passes = number_of(flags.text("grad-accum")).value_or(kind.grad_accum);
  job.freedom.rows = any_batch ? static_cast<int>(passes) : 0;
  job.dtype = flags.text("dtype");
  job.rows = passes * job.train.micro_batch;
  job.step_tokens = number(flags, "batch-tokens");
  const FleetSpec fleet = parse_fleet(flags.text("gpu")).fleet;
  job.islands = config::is_rl(flags) ? 0 : static_cast<double>(fleet.slots.size());
  job.trainers = std::max(1.0, static_cast<double>(fleet.slots.size()));
  job.open_seats =
      std::max(0.0, flags.number("external-learners") - static_cast<double>(fleet.joining()));
  job.kernels = flags.text("fast-paths") == "off" ? "plain" : flags.text("kernel-backend");
  job.packs = flags.text("packing") != "off";
  job.host_gb = host_gb();
  Exchange& exchange = job.exchange;
  exchange.interval_steps = flags.number("sync-interval-steps");
  exchange.fragments = flags.number("fragments");
  exchange.pipeline = flags.number("pipeline");
  exchange.max_lag = flags.number("max-lag");
  exchange.quorum = static_cast<int>(flags.integer("quorum"));
  exchange.streams = std::max(1.0, flags.number("streams"));
  exchange.lockstep = flags.on("lockstep");
  exchange.everybody =
      flags.text("quorum") == "all" || flags.on("lockstep") || flags.text("roster") == "fixed";
  if (config::is_rl(flags)) {
    job.rl = rl_work(flags);
    job.freedom.rows = 0;  // The estimate is for the smallest micro-batch.
    set_rl_exchange(flags, exchange);
  }
  read_syncer_place(flags, job, errors);
  read_head_type(flags, job, errors);
  job.up_bit_s = number(flags, "uplink", kMega);
  job.down_bit_s = number(flags, "downlink", kMega);
  job.round_trip_s = number(flags, "rtt");
  if (job.round_trip_s) {
    *job.round_trip_s /= 1000;
  }
  out.goal = goal_of(flags);
  out.usd_h_max = number(flags, "budget");
  out.tflops_min = number(flags, "flops");
  out.tokens = number(flags, "tokens");
  out.hours_max = number(flags, "max-hours");
  out.usd_max = number_of(flags.text("max-cost"));
  out.islands_min =
      static_cast<int>(std::max(flags.integer("min-islands"), flags.integer("start-quorum")));
  out.islands_min_by =
      out.islands_min > flags.integer("min-islands") ? "--start-quorum" : "--min-islands";
  out.islands_max =
      config::trains_alone(flags) ? 1 : static_cast<int>(flags.integer("max-islands"));
  out.instance_type = flags.text("learner-instance-type");
  out.cpus_min = flags.number("learner-cpus");
  out.nodes_max = static_cast<int>(flags.integer("max-nodes"));
  out.top = static_cast<int>(flags.integer("top", 1));
  out.margin = flags.number("price-margin");
  out.head_usd_h = flags.number("head-cost");
  out.risk = flags.number("risk");
  out.risk_binds_one_island = flags.given("risk");
  read_filters(flags, out, errors);
  return out;
}

void add_model(const FlagValues& flags, const SizedModel& sized, Workload& job) {
  const ModelShape& model = sized.shape;
  const std::string targets = flags.text("lora-targets");
  job.model = model;
  if (job.rl) {
    bound_rl_lengths(flags, job);
    (flags.has("teacher-island") ? job.rl->island_teacher : job.rl->teacher) = sized.teacher;
  }
  job.backend = backend_wish(flags);
  job.rules = IslandRules(flags, sized.facts);
  job.train.seq_len = model.is_diffusion() ? model.sample_tokens : job.train.seq_len;
  job.train.attention_only = targets == "attention" || (targets == "auto" && model.experts > 0);
  if (config::leaves_experts_to_peft(flags)) {
    const config::PeftExperts selected = config::peft_experts(flags, sized.facts);
    job.train.expert_r = selected.experts ? job.train.expert_r : 0;
    job.train.doubles_gate_up = selected.experts;
    job.train.adapts_routers = selected.routers;
  }
  if (model.tower > 0 && expects_images(flags)) {
    job.train.image_tokens =
        model.vision.largest_image(flags.number("image-max-tokens", 0),
                                   flags.number("image-max-pixels", 0), flags.has("conventions"));
  }
  const double values = trained_values(model, job.train);
  job.exchange.values = values;
  job.exchange.mode = config::exchange_of(flags);
  if (!config::is_rl(flags)) {
    const bool merges = merges_weights(job.exchange.mode);
    job.exchange.fragments = merges ? flags.number("fragments") : 1;
    job.exchange.interval_steps = merges ? flags.number("sync-interval-steps") : 1;
  }
  job.exchange.bytes_up = job.exchange.bytes_down = bytes_on_wire(flags, values);
  if (trains_alone(job.exchange.mode)) {  // The weights, and the two moments of optimizers that can
                                          // move them.
    const std::string optimizer = flags.text("optimizer");
    job.exchange.bytes_up = optimizer == "sgd" || optimizer == "adamw-8bit" ? 4 : 12;
    job.exchange.bytes_down = 0;
  }
  job.exchange.to_bucket = trains_alone(job.exchange.mode) && state_goes_to_bucket(flags, 1);
  job.copies = copies_of(flags, values);
  job.disks = disk_needs(flags, sized);
  job.small_head_gb = small_head_gb(flags);
}

Workload workload_of(const FlagValues& flags, const SizedModel& model) {
  std::vector<FlagError> reported_elsewhere;
  Job job = plan_request(flags, reported_elsewhere).job;
  const bool is_alone = job.islands == 1 && would_train_alone(flags);
  add_model(is_alone ? with_flags(flags, {{"exchange", "none"}}) : flags, model, job);
  return static_cast<const Workload&>(job);
}

}  // namespace yeto::fleet
