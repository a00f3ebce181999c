// SPDX-License-Identifier: Apache-2.0
#include "yeto/config/shared_rules.h"

#include <utility>

#include "yeto/base/format.h"
#include "yeto/base/words.h"
#include "yeto/config/conditions.h"

namespace yeto::config {

FlagError error_at(ErrorCode code, const FlagValues& values, std::string_view flag,
                   std::string what, std::string hint) {
  FlagError error;
  error.code = code;
  error.flag = strf("--{}", flag);
  error.value = values.text(flag);
  error.length = error.value.size();
  error.what = std::move(what);
  if (!hint.empty()) {
    error.hints.push_back(std::move(hint));
  }
  return error;
}

std::vector<FlagError> merge_conflicts(const FlagValues& values) {
  std::vector<FlagError> out;
  const auto reject = [&](const char* flag, std::string what, const char* why, const char* hint) {
    out.push_back(error_at(ErrorCode::kConflict, values, flag, std::move(what), hint));
    out.back().why = why;
  };
  const std::string quorum = values.text("quorum", "auto");
  if (values.on("lockstep") && quorum != "all" && quorum != "auto") {
    reject("quorum", strf("--lockstep and --quorum {} exclude each other", quorum),
           "in lockstep every merge waits for every island",
           "remove --quorum, or use --quorum all");
  }
  for (const char* flag : {"grad-accum", "batch-tokens"}) {
    if (values.given("global-batch-size") && values.given(flag) && values.text(flag) != "auto") {
      reject(flag, strf("--global-batch-size and --{} exclude each other", flag),
             "both set the size of an optimizer step", "remove one of them");
    }
  }
  const std::string outer = values.text("outer");
  if (outer == "direct" && values.has("outer-lr")) {
    reject("outer-lr", "--outer direct and --outer-lr exclude each other",
           "direct applies the merged delta unscaled", "remove --outer-lr, or use --outer sgd");
  }
  if (outer != "nesterov" && values.has("outer-momentum")) {
    reject("outer-momentum", strf("--outer {} and --outer-momentum exclude each other", outer),
           "only nesterov uses momentum", "add --outer nesterov, or remove --outer-momentum");
  }
  return out;
}

bool uses_tls(const FlagValues& values) {
  return values.has("tls-cert") || values.has("tls-key") || values.has("tls-ca");
}

std::vector<FlagError> tls_conflicts(const FlagValues& values) {
  std::vector<FlagError> out;
  if (!uses_tls(values)) {
    return out;
  }
  for (const char* flag : {"tls-cert", "tls-key", "tls-ca"}) {
    if (!values.has(flag)) {
      out.push_back(error_at(ErrorCode::kUsage, values, flag, strf("--{} is missing", flag),
                             "TLS needs --tls-cert, --tls-key and --tls-ca together"));
    }
  }
  for (const char* flag : {"token-file", "insecure"}) {
    if (values.has(flag) && values.text(flag) != "false") {
      out.push_back(error_at(ErrorCode::kConflict, values, flag,
                             strf("--{} and --tls-cert exclude each other", flag),
                             strf("with TLS, certificates identify the peers: remove --{}", flag)));
    }
  }
  return out;
}

std::vector<FlagError> model_kind_conflicts(const FlagValues& values) {
  // A name stands for any value but the default, and NAME=VALUE for that value.
  static constexpr std::pair<const char*, const char*> kNotForDiffusion[] = {
      {"training-mode=rl tuning=full dora lora-expert-r train-modules untie freeze-stop-tokens",
       "remove it: diffusion models get a plain LoRA adapter by supervised training"},
      {"shard=fsdp", "use --base-quantization nf4 for a model that does not fit one device"},
      {"seq-len overlong", "set the size of a sample with --resolution and --num-frames"},
      {"batch-tokens", "set the batch with --micro-batch-size and --grad-accum"},
      {"data-format", "name columns with --image-column and --prompt-column"},
      {"html row rule", "remove it: the preview is a contact sheet, which --out names"},
      {"packing pack-lookahead train-on reasoning train-reasoning train-tool-calls chat-template "
       "template-arg allow-special-tokens assistant-mask-mode dedup lossy "
       "keep-empty "
       "max-row-bytes stream-workers attention-backend kernel-backend=liger loss-chunk "
       "trust-remote-code model-store weights-gb",
       "remove it"}};
  std::vector<FlagError> out;
  for (const FlagSpec& spec : flag_table()) {
    if (is_diffusion_flag(spec) && spec.name != "model-kind" && (spec.verbs & kLaunch) != 0 &&
        values.given(spec.name) && !is_diffusion(values)) {
      return {error_at(ErrorCode::kConflict, values, spec.name,
                       strf("--{} needs --model-kind diffusion", values.typed_name(spec.name)),
                       "add --model-kind diffusion, or remove it")};
    }
  }
  if (!is_diffusion(values)) {
    return out;
  }
  for (const auto& [terms, hint] : kNotForDiffusion) {
    for (const std::string& term : split(terms, ' ')) {
      const std::string name = term.substr(0, term.find('='));
      const FlagSpec* const spec = find_flag(kLaunch, name);
      const std::string value = values.text(name);
      const bool is_default =
          value == "false" || (spec != nullptr && check_value(*spec, spec->preset) == value);
      if (values.given(name) && (name == term ? !is_default : term == name + "=" + value)) {
        out.push_back(error_at(ErrorCode::kConflict, values, name,
                               strf("--{}{} does not apply to diffusion models",
                                    values.typed_name(name), name == term ? "" : " " + value),
                               hint));
      }
    }
  }
  if (values.has("height") != values.has("width")) {
    out.push_back(error_at(ErrorCode::kConflict, values, values.has("width") ? "width" : "height",
                           "--height and --width must be given together",
                           "give both, or use --resolution"));
  }
  return out;
}

}  // namespace yeto::config
