// SPDX-License-Identifier: Apache-2.0
#include "yeto/config/hints.h"

#include <algorithm>
#include <tuple>

#include "yeto/base/format.h"
#include "yeto/base/words.h"
#include "yeto/config/aliases.h"
#include "yeto/config/commands.h"
#include "yeto/config/nearest.h"

namespace yeto::config {
namespace {

struct Hint {
  std::string_view words;  // Separated by "|". A word that ends in "*" is a prefix.
  std::string_view flag;
  std::string_view text = {};
};

constexpr std::string_view kGguf =
    "to get a GGUF file, run: yeto merge RESULT --out DIR --gguf q8_0";

// The first row counts whose flag the command has. Without a text, the hint is "use --FLAG".
// clang-format off
constexpr Hint kFlagHints[] = {
    {"n|num-return-sequences", "samples", "use --samples"},
    {"params|learners|mtbf|link|timeline", "seeds", "to predict a fleet's speed and cost, use yeto shape"},
    // Model and output.
    {"model-name-or-path|model-name|model-id|base-model", "model"},
    {"model-name-or-path|model|base-model", "base"},
    {"revision|revision-of-model", "model-revision"},
    {"output-dir|out-dir|out", "output"},
    {"output|output-dir|out-dir", "out"},
    {"output|output-dir|out", "out-dir"},
    {"gguf*|to-gguf|save-gguf|export-gguf|format|output-format|out-format|export-format|outtype|outfile|quantize|quantization-method",
     "max-shard", kGguf},
    {"push-to-hub|hub-model-id", "output", "use --output hf://org/name"},
    {"hub-private-repo", "hf-public", "Hub repositories are private unless you add --hf-public"},
    {"run-name|job-name|cluster|c|n", "cluster-prefix", "use --name"},
    {"resume|resume-from-checkpoint|auto-resume-from-checkpoints", "resume-run", "use --resume-run NAME"},
    {"lora-model-dir", "branch-from"},
    {"eos-token|bos-token", "special-token", "use --special-token eos_token=TOKEN or bos_token=TOKEN"},
    {"model-type|tokenizer-type|tokenizer-config|tokenizer-name|special-tokens|pad-token|unk-token",
     "model", "the architecture, tokenizer and special tokens are read from --model; remove it"},
    // Data.
    {"dataset|datasets|dataset-name|train-file|data-files|data-path|pretraining-dataset", "data",
     "use --data with a path or Hub ID, once per dataset; the format is detected"},
    {"dataset-config", "data", "use --data 'NAME#config=CONFIG', or --data dataset.toml for a file of kohya or musubi-tuner"},
    {"dataset-train-split|dataset-text-field|split", "data",
     "use --data 'NAME#config=CONFIG,split=SPLIT'; the text field is detected"},
    {"test-datasets|eval-dataset|validation-file|dataset-test-split", "val-data"},
    {"val-set-size|test-size", "val-fraction", "use --val-fraction, or --val-rows for a number of rows"},
    {"max-seq-length|max-seq-len|sequence-len|model-max-length|cutoff-len|block-size", "seq-len"},
    {"sample-packing|eval-sample-packing|eval-packing|padding-free|pad-to-sequence-len", "packing", "use --packing on|off"},
    {"train-on-inputs|assistant-only-loss|completion-only-loss|roles-to-train", "train-on",
     "use --train-on assistant (the default), last or all"},
    {"chat-template-path|chat-template-jinja", "chat-template"},
    {"dataset-num-proc|dataset-processes|preprocessing-num-workers", "stream-workers"},
    {"dataset-prepared-path", "cache-dir"},
    {"dataloader-num-workers|max-data-loader-n-workers|persistent-data-loader-workers", "stream-workers",
     "the next batch is always prepared in the background; remove it"},
    {"data-seed", "seed"},
    // LoRA and precision.
    {"use-peft|adapter|peft|lora|finetuning-type", "tuning",
     "use --tuning lora (the default; see --lora-r) or full; for QLoRA, add --load-in-4bit"},
    {"r|rank", "lora-r"},
    {"lora-target-linear", "lora-targets", "use --lora-targets all-linear"},
    {"modules-to-save|lora-modules-to-save", "train-modules"},
    {"use-rslora|peft-use-rslora", "rslora"},
    {"use-dora|peft-use-dora", "dora"},
    {"qlora|load-in-8bit|bnb-4bit-quant-type|quantization-bit", "base-quantization",
     "the base model can be quantized only to 4-bit NF4: use --load-in-4bit"},
    {"use-bnb-nested-quant|bnb-4bit-use-double-quant", "nf4-double", "use --nf4-double on|off"},
    {"bf16|bfloat16", "dtype", "use --dtype bf16"},
    {"fp16|float16", "dtype", "use --dtype fp16"},
    {"torch-dtype|mixed-precision|bnb-4bit-compute-dtype", "dtype", "use --dtype bf16, fp16 or fp32"},
    {"attn-implementation|flash-attention|sdp-attention|flex-attention", "attention-backend",
     "use --attention-backend sdpa, flash-attn-2 or flex"},
    {"use-liger*|liger-*", "kernel-backend", "use --kernel-backend liger"},
    {"fsdp*|deepspeed", "shard", "use --shard fsdp to shard the model over the GPUs of an island"},
    {"nproc-per-node|num-processes", "ranks"},
    {"local-rank", "ranks", "each island starts its own processes; remove it"},
    {"use-cpu|no-cuda", "device", "use --device cpu"},
    {"full-determinism", "deterministic"},
    // Optimization.
    {"per-device-train-batch-size|batch-size|train-batch-size", "micro-batch-size",
     "use --micro-batch-size for the examples of a device's pass, or --batch-examples for those of a step"},
    {"total-batch-size|total-train-batch-size|effective-batch-size", "batch-examples",
     "use --batch-examples, the number of examples in an optimizer step over all devices"},
    {"auto-find-batch-size", "micro-batch-size", "use --micro-batch-size auto (the default)"},
    {"per-device-eval-batch-size|eval-batch-size", "micro-batch-size", "evaluation has no batch size to set; remove it"},
    {"num-epochs", "epochs"},
    {"template", "chat-template"},
    {"max-samples", "max-rows"},
    {"tf32|fp8", "dtype", "Yeto has no such mode; --dtype sets the precision"},
    {"relora", "tuning", "ReLoRA is not supported; --tuning has lora and full"},
    {"steps|num-steps|train-steps", "local-steps", "use --max-steps for optimizer steps"},
    {"optim", "optimizer"},
    {"adam-beta1|adam-beta2", "betas", "use --betas B1,B2"},
    {"lr-scheduler|scheduler", "schedule"},
    {"lr-scheduler-kwargs|cosine-min-lr-ratio|min-lr*", "min-lr-ratio", "use --min-lr-ratio, a fraction of the peak"},
    {"gradient-clipping|grad-clip", "clip"},
    // Preference tuning: TRL, Axolotl and LLaMA-Factory.
    {"rl|stage|dpo|kto", "training-mode", "use --training-mode rl, dpo or kto"},
    {"pref-beta|rl-beta|dpo-beta", "beta"},
    {"pref-loss|dpo-loss-type", "loss-type"},
    {"rpo-alpha|pref-ftx", "loss-weights", "use --loss-type sigmoid,sft --loss-weights 1,X"},
    {"kto-chosen-weight|kto-desirable-weight", "desirable-weight"},
    {"kto-rejected-weight|kto-undesirable-weight", "undesirable-weight"},
    {"ref-model*|ref-adapter-name|sync-ref-model|precompute-ref-*", "beta",
     "the reference is always --model with the adapter of --branch-from, and needs no second model; remove it"},
    {"disable-dropout", "beta", "dropout is always off in preference tuning and RL; remove it"},
    {"truncation-mode", "overlong", "use --overlong right for keep_start, or left for keep_end"},
    // Reinforcement learning: TRL, Miles and verl.
    {"grpo", "training-mode", "use --training-mode rl"},
    {"kl-coef|kl-loss-coef|use-kl-loss|actor-rollout-ref.actor.kl-loss-coef", "rl-kl-coef"},
    {"advantage-estimator|scale-rewards|importance-sampling-level|algorithm.adv-estimator", "rl-algorithm"},
    {"epsilon|epsilon-high|eps-clip|eps-clip-high|actor-rollout-ref.actor.clip-ratio*", "rl-algorithm-spec",
     "set the clip range in the file of --rl-algorithm-spec"},
    {"reward-funcs|custom-rm-path|rm-type|rm-url|custom-reward-function.*", "reward-function",
     "use --reward-function MODULE:NAME or FILE.py:NAME"},
    {"prompt-data|data.train-files", "data"},
    {"eval-prompt-data|data.val-files", "val-data"},
    {"hf-checkpoint|actor-rollout-ref.model.path", "model"},
    {"actor-rollout-ref.actor.optim.lr", "inner-lr", "use --lr"},
    {"num-rollout|trainer.total-training-steps", "total-steps"},
    {"trainer.total-epochs", "epochs"},
    {"generation-batch-size|data.train-batch-size", "rollout-batch-size",
     "use --rollout-batch-size, which counts prompts and not responses"},
    {"actor-rollout-ref.rollout.n", "n-samples-per-prompt"},
    {"num-iterations|actor-rollout-ref.actor.ppo-epochs", "rl-update-epochs"},
    {"steps-per-generation|num-steps-per-rollout|actor-rollout-ref.actor.ppo-mini-batch-size", "rl-mini-batches",
     "use --rl-mini-batches, the number of optimizer steps per round"},
    {"data.max-prompt-length", "rollout-max-prompt-len"},
    {"data.max-response-length|max-new-tokens", "rollout-max-response-len"},
    {"temperature|actor-rollout-ref.rollout.temperature", "rollout-temperature"},
    {"top-p|actor-rollout-ref.rollout.top-p", "rollout-top-p"},
    {"top-k|actor-rollout-ref.rollout.top-k", "rollout-top-k"},
    {"use-vllm|actor-rollout-ref.rollout.name", "rollout-engine", "use --rollout-engine sglang, vllm or hf"},
    {"vllm-mode|colocate|rollout-num-gpus", "rl-rollout-gpus",
     "trainer and engine share their devices, unless you add --rl-rollout-gpus N or --rl-rollout-fleet FLEET"},
    {"vllm-server-*", "rollout-url"},
    {"vllm-gpu-memory-utilization|actor-rollout-ref.rollout.gpu-memory-utilization", "rollout-memory-fraction"},
    {"vllm-tensor-parallel-size|sglang-tp-size|actor-rollout-ref.rollout.tensor-model-parallel-size",
     "rollout-num-gpus-per-engine"},
    {"apply-chat-template", "rl-prompt-format", "use --rl-prompt-format chat"},
    {"apply-chat-template-kwargs|chat-template-kwargs", "template-arg", "use --template-arg NAME=VALUE"},
    {"eval-interval|trainer.test-freq", "rl-eval-every"},
    {"save-interval|trainer.save-freq", "rl-cut-every"},
    // Diffusion: kohya's sd-scripts, musubi-tuner and ai-toolkit.
    {"pretrained-model-name-or-path|name-or-path|dit|dit-high-noise", "model-kind",
     "use --model-kind diffusion with --model PIPELINE, and --model-file FILE for a single checkpoint file"},
    {"vae|ae|clip-l|clip-g|t5xxl|t5|text-encoder|text-encoder1|text-encoder2", "model-kind", "encoders are read from --model; remove it"},
    {"v-parameterization|is-v-pred", "prediction-type", "use --prediction-type v_prediction"},
    {"assistant-lora-path|base-weights", "training-adapter"},
    {"train-data-dir|instance-data-dir|folder-path|image-dir|image-directory|video-directory", "data"},
    {"reg-data-dir|class-data-dir|is-reg|with-prior-preservation", "data", "use --data 'FOLDER#reg=true'"},
    {"class-tokens|class-prompt|default-caption", "data", "use --data 'FOLDER#caption=TEXT'"},
    {"dataset-repeats|num-repeats", "data", "use --data 'FOLDER#repeat=N'"},
    {"masked-loss|conditioning-data-dir|mask-path", "alpha-mask",
     "masks are used without a flag: put them at mask/NAME.png inside --data, or name their folder in dataset.toml"},
    {"control-path|control-directory", "control-column",
     "put control images at control/NAME.png inside --data, or name their folder in dataset.toml"},
    {"caption-extension|caption-ext", "instance-prompt", "NAME.txt and NAME.caption are both read; set another extension in dataset.toml"},
    {"caption-prefix|caption-suffix|in-json", "instance-prompt", "set caption_prefix, caption_suffix or metadata_file in dataset.toml"},
    {"enable-bucket|min-bucket-reso|max-bucket-reso|bucket-reso-steps|bucket-no-upscale", "resolution",
     "aspect-ratio buckets are on, and follow from --resolution; remove it"},
    {"cache-latents-to-disk|cache-text-encoder-outputs*|cache-text-embeddings", "cache-latents",
     "latents and text embeddings are cached on disk by default; remove it"},
    {"flip-x|random-flip", "flip-aug"},
    {"target-frames", "num-frames"},
    {"linear", "lora-r"},
    {"linear-alpha", "lora-alpha"},
    {"network-dropout", "lora-dropout", "use --lora-dropout, which drops the adapter's inputs and not its inner values"},
    {"network-module|network-args|network-train-unet-only|train-unet", "lora-targets",
     "a plain LoRA adapter is trained on the denoiser; --lora-targets chooses its layers"},
    {"text-encoder-lr|train-text-encoder|network-train-text-encoder-only", "clip-skip", "text encoders are not trained; remove it"},
    {"network-weights|dim-from-weights|pretrained-lora-path", "branch-from"},
    {"unet-lr", "inner-lr", "use --lr"},
    {"optimizer-type|use-8bit-adam", "optimizer", "use --optimizer adamw, adamw-8bit, sgd or muon"},
    {"optimizer-args|optimizer-params", "betas", "use --betas B1,B2 and --weight-decay"},
    {"lr-warmup-steps", "warmup-steps"},
    {"min-snr-gamma|snr-gamma", "diffusion-min-snr-gamma", "use --diffusion-loss-weighting min-snr with --diffusion-min-snr-gamma"},
    {"timestep-type|weighting-scheme", "timestep-sampling", "use --timestep-sampling uniform or logit-normal, and --flow-shift"},
    {"guidance-scale", "training-guidance", "use --training-guidance for training, or --sample-guidance for sample grids"},
    {"fp8-base*|fp8-scaled|quantize|blocks-to-swap|low-vram", "training-guidance", "to save memory, use --load-in-4bit"},
    {"xformers|sdpa|mem-eff-attn|flash-attn|sage-attn", "training-guidance", "diffusion models always use PyTorch's SDPA; remove it"},
    {"no-half-vae", "cache-latents", "the VAE always encodes in float32; remove it"},
    {"sample-prompts", "sample-prompt", "use --sample-prompt with the text itself, one prompt per line"},
    {"sample-every-n-*|sample-at-first", "sample-every",
     "use --sample-prompt with --sample-every PERCENT of the run; each sample grid keeps its adapter"},
    {"output-name|training-folder", "output"},
    {"save-model-as|save-precision", "training-guidance", "choose the file's form afterwards: yeto diffusion export --style STYLE --dtype TYPE"},
    {"log-with", "wandb", "use --wandb or --tensorboard"},
    {"config-file", "config", "use --config with a YAML file of Yeto's flags"},
    {"color-aug|random-crop|flip-y|face-crop-aug-range|caption-tag-dropout-rate|token-dropout-rate|weighted-captions|multires-noise-*|"
     "adaptive-noise-scale|ip-noise-gamma|scale-weight-norms|min-timestep|max-timestep|use-ema|ema-decay", "flip-aug",
     "Yeto has no equivalent; remove it"},
    // Checkpoints, evaluation and logs.
    {"save-strategy|saves-per-epoch|save-every|checkpointing-steps", "save-steps", "use --save-steps N or --save-epochs N"},
    {"eval-strategy|evaluation-strategy|evals-per-epoch|do-eval|validate-every-n-steps", "eval-steps",
     "use --eval-steps N, with --val-rows or --val-data"},
    {"early-stopping-patience", "early-stop", "use --early-stop patience=N"},
    {"logging-steps", "log-every"},
    {"report-to", "wandb", "use --wandb or --tensorboard"},
    {"use-wandb", "wandb"},
    {"wandb-name|wandb-run-name|wandb-group|wandb-run-id", "cluster-prefix",
     "the W&B group and its runs are named after the run: use --name"},
    {"wandb-key|wandb-api-key|wandb-host", "wandb", "run wandb login, or set WANDB_API_KEY and WANDB_BASE_URL"},
    {"logging-dir|use-tensorboard", "tensorboard", "--tensorboard writes its files into the run directory"},
    // SkyPilot.
    {"accelerators|infra|num-nodes|num-gpus|zone", "gpu", "use --gpu CLOUD:[NODESx]COUNTxGPU[@REGION], such as aws:2x8xh100"},
    {"cloud", "clouds", "use --clouds, or name the cloud in --gpu, such as aws:8xh100"},
    {"region", "regions", "use --regions, or name the region in --gpu, such as aws:8xh100@us-east-1"},
    {"use-spot", "spot"},
    {"no-use-spot", "on-demand"},
    {"instance-type|t", "learner-instance-type"},
    {"cpus", "learner-cpus"},
    {"memory", "gpu", "set the host memory of an island in --gpu, such as aws:8xh100[mem=512]"},
    {"image-id|image", "learner-image"},
    {"envs|env-file", "env", "use --env NAME=VALUE, once per variable"},
    {"dryrun", "dry-run"},
    {"down|autostop|idle-minutes-to-autostop|i", "keep", "machines are terminated when the run ends, unless you add --keep"},
    {"detach-run|detach|d|async", "gpu", "a run always continues in the background; remove it"},
};

constexpr RemovedFlag kRemovedFlags[] = {
    {"recipe-version", "", "a new run has today's rules, in which a batch counts examples and not packed sequences"},
    {"pack-lookahead", "64", "packing keeps 64 sequences open"},
    {"loader-threads", "2", "two threads prepare the next batch"},
    {"fragment-pattern", "binpack", "fragments are balanced by size"},
    {"grace-gamma", "0.8", "--grace-ms limits the grace period, and --quorum all waits for every island"},
    {"grace-tau", "2.0", "--grace-ms limits the grace period, and --quorum all waits for every island"},
    {"push-dtype", "auto", "give its value to --wire-dtype, which sets the precision of both directions"},
    {"bcast-dtype", "auto", "give its value to --wire-dtype, which sets the precision of both directions"},
    {"max-buffer", "auto", "the syncer fits its buffers to --pipeline and to its machine's memory"},
};

// FRACTION stands for any number with a decimal point.
constexpr Hint kValueHints[] = {
    {"FRACTION", "warmup-steps", "for a fraction of the run, use --warmup-ratio"},
    {"0|0.0", "eval-steps", "to evaluate only before and after training, use --eval-every 0"},
    {"0|0.0", "clip", "clipping cannot be turned off; a large norm such as 1e6 has the same effect"},
    {"warmup_stable_decay", "schedule",
     "use --schedule wsd with --decay-share; it decays linearly, whereas Transformers defaults to a cosine"},
    {"offload*|unsloth", "gradient-checkpointing", "use on or auto, and --activation-offload on"},
    {"constant_with_warmup", "schedule", "use --schedule constant"},
    {"cosine_with_min_lr|cosine_warmup_with_min_lr", "schedule", "use --schedule cosine with --min-lr-ratio"},
    {"cosine_with_restarts|polynomial|inverse_sqrt|reduce_lr_on_plateau|greedy", "schedule",
     "there is no such schedule; use cosine, linear, constant or wsd"},
    {"sigmoid", "timestep-sampling", "use logit-normal with --flow-shift 1"},
    {"shift|flux_shift", "timestep-sampling", "use logit-normal; --flow-shift sets the shift, which by default is the model family's"},
    {"adamw8bit|AdamW8bit|adamw_8bit|adamw_bnb_8bit|adamw_torch_8bit|paged_adamw_8bit", "optimizer", "use adamw-8bit"},
    {"adamw_*|paged_adamw_32bit", "optimizer", "use adamw"},
    {"gguf|GGUF", "o", kGguf},
    {"bfloat16", "dtype", "use bf16"},
    {"float16", "dtype", "use fp16"},
    {"float32", "dtype", "use fp32"},
    {"qlora", "tuning", "use --tuning lora with --load-in-4bit"},
};

constexpr Hint kCommandHints[] = {
    {"cancel|stop|kill|abort", "",
     "use yeto stop-run NAME to stop a run and save its result, or yeto down NAME to terminate it"},
    {"train|sft|run|start|finetune|exec|jobs", "", "use yeto launch"},
    {"resume|restart", "", "use yeto launch --resume-run NAME"},
    {"queue|list|ls|ps", "", "use yeto status"},
    {"cost-report", "", "use yeto status NAME --costs"},
    {"check", "", "use yeto doctor for the setup, or yeto data check for a dataset"},
    {"show-gpus|gpus|plan", "", "use yeto shape"},
    {"preprocess", "", "use yeto data build"},
    {"infer|inference|predict", "", "use yeto chat for a conversation, or yeto generate for a file"},
    {"evaluate|lm-eval", "", "use yeto eval"},
    {"merge-lora", "", "use yeto merge"},
    {"help", "", "use yeto COMMAND --help"},
    {"version", "", "use yeto --version"},
};
// clang-format on

bool is_about(const Hint& hint, std::string_view word) {
  return std::ranges::any_of(split(hint.words, '|'), [&](std::string_view known) {
    return known.ends_with('*') ? word.starts_with(known.substr(0, known.size() - 1))
                                : word == known;
  });
}

// Stricter than nearest(): a name that only looks alike is worse than no suggestion.
std::vector<std::string> likely_typos(std::string_view word, std::vector<std::string> names) {
  std::erase_if(names, [&](const std::string& name) {
    return !name.starts_with(word) && edit_distance(word, name) > (word.size() > 6 ? 2U : 1U);
  });
  return nearest(word, names, 3);
}

}  // namespace

const RemovedFlag* removed_flag(std::string_view name) {
  const RemovedFlag* const found = std::ranges::find(kRemovedFlags, name, &RemovedFlag::name);
  return found == std::end(kRemovedFlags) ? nullptr : found;
}

std::string hint_for_flag(Verb verb, std::string_view name) {
  if (const RemovedFlag* const removed = removed_flag(name)) {
    return strf("remove it: {}", removed->instead);
  }
  for (const Hint& hint : kFlagHints) {
    if (is_about(hint, name) && find_flag(verb, hint.flag) != nullptr) {
      return hint.text.empty() ? strf("use --{}", hint.flag) : std::string(hint.text);
    }
  }
  return "";
}

std::string_view hint_for_value(std::string_view flag, std::string_view value) {
  for (const Hint& hint : kValueHints) {
    const bool fraction = hint.words == "FRACTION" && value.find('.') != std::string_view::npos;
    if (hint.flag == flag && (fraction || is_about(hint, value))) {
      return hint.text;
    }
  }
  return {};
}

std::vector<std::string> similar_flags(Verb verb, std::string_view name) {
  std::vector<std::string> names;
  for (const FlagSpec& spec : flag_table()) {
    if ((spec.verbs & verb) != 0) {
      std::ranges::copy_if(names_of(spec), std::back_inserter(names),
                           [](const std::string& one) { return one.size() > 1; });
    }
  }
  return likely_typos(name, std::move(names));
}

std::string all_flags_hint(Verb verb) {
  const Command& command = command_of(verb);
  return strf("yeto {} --help{} lists all flags", command.name,
              command.main_flags.empty() ? "" : " all");
}

std::string hint_for_command(std::string_view word) {
  for (const Hint& hint : kCommandHints) {
    if (is_about(hint, word)) {
      return std::string(hint.text);
    }
  }
  std::vector<std::string> names;
  for (const Command& command : commands()) {
    if (!command.purpose.empty()) {
      names.push_back(split(command.name, ' ').front());
    }
  }
  const std::vector<std::string> similar = likely_typos(word, std::move(names));
  return similar.empty() ? "yeto --help lists the commands"
                         : strf("did you mean yeto {}", similar.front());
}

std::string hint_for_kind(const JobKind& kind, std::string_view flag) {
  // clang-format off
  static constexpr std::tuple<unsigned, const char*, const char*> kInstead[] = {
    {kRl, "tokens|local-steps", "use --total-steps, which counts RL rounds, or --epochs"},
    {kRl, "grad-accum|batch-tokens|global-batch-size|batch-examples", "set the batch with --rollout-batch-size, --n-samples-per-prompt and --rl-mini-batches"},
    {kRl, "flops", "use --budget, which compares fleets by their rounds per hour"},
    {kRl, "eval-every|eval-steps", "use --rl-eval-every ROUNDS"},
    {kRl, "data-format", "name the column of the prompts with --data-columns prompt=COLUMN"},
    {kRl, "train-on|train-reasoning|train-tool-calls|reasoning", "remove it: RL trains on all generated tokens"},
    {kRl, "freeze-stop-tokens", "remove it: RL trains these rows only if its starting adapter did"},
    {kRl, "sample-prompt", "remove it; yeto rl samples shows responses"},
    {kRl, "lockstep|roster", "remove it; for lockstep, use --rl-sync-mode strict"},
    {kRl, "beta", "use --rl-kl-coef"},
    {kRl, "loss-type", "use --rl-algorithm"},
    {kPreference, "rollout-max-prompt-len|rollout-max-response-len", "use --max-length for the prompt with one answer, and --overlong"},
    {kDiffusionRl, "rollout-batch-size|batch-tokens|global-batch-size|grad-accum", "use --batch-examples, the prompts of a step on all islands"},
    {kDiffusionRl, "rl-eval-every", "use --eval-steps"},
    {kDiffusionRl, "data-format|prompt-column", "name the column of the prompts with --data-columns prompt=COLUMN"},
    {kDiffusion, "seq-len|overlong", "set the size of a sample with --resolution and --num-frames"},
    {kDiffusion, "batch-tokens", "set the batch with --batch-examples, or --micro-batch-size and --grad-accum"},
    {kDiffusion, "data-format", "name columns with --image-column and --prompt-column"},
    {kDiffusion, "html|row|rule", "remove it: the preview is a contact sheet, which --out names"}};
  // clang-format on
  for (const auto& [kinds, flags, hint] : kInstead) {
    if ((kinds & kind.bit) != 0 && std::ranges::count(split(flags, '|'), flag) > 0) {
      return hint;
    }
  }
  return {};
}

}  // namespace yeto::config
