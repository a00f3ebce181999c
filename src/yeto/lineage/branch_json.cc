// SPDX-License-Identifier: Apache-2.0
#include "yeto/lineage/branch.h"

#include <algorithm>
#include <cmath>
#include <set>

#include "yeto/adapter/peft_adapter.h"
#include "yeto/adapter/text_files.h"
#include "yeto/base/files.h"
#include "yeto/base/format.h"
#include "yeto/base/json_impl.h"
#include "yeto/base/place.h"
#include "yeto/base/words.h"
#include "yeto/config/chat_templates.h"
#include "yeto/config/conditions.h"
#include "yeto/config/peft_experts.h"
#include "yeto/model/tensor_names.h"

namespace yeto::lineage {
namespace {

using config::FlagName;
using config::FlagValues;

Json recorded_value(const Parent& parent, const std::string& field) {
  const auto found = parent.recipe.fields.find(field);
  return found == parent.recipe.fields.end() ? Json() : try_parse_json(found->second.text);
}

// It counts as given, because data flags that are not given do not reach the token cache.
void set_data_flag(FlagValues& flags, FlagName name, const std::string& text) {
  flags.set(name, {text, text, "config"});
}

Status require_adapter(const Parent& parent) {
  if (parent.snapshot || parent.form.empty()) {
    return fail(ErrorCode::kConflict, "--branch-from takes an adapter, this is a snapshot",
                parent.folder.string(),
                "pass the run's adapter; yeto export NAME --out DIR writes it");
  }
  return Unit{};
}

std::string comma_list(const std::set<std::string>& names) {
  std::string out;
  for (const std::string& name : names) {
    out += (out.empty() ? "" : ",") + name;
  }
  return out;
}

// The value of --train-modules for the whole layers in an adapter.
std::string trainable_copies(const std::string& modules_to_save) {
  std::set<std::string> out;
  for (const std::string& module : split(modules_to_save, ',')) {
    if (model::is_embedding(module + ".weight")) {
      out.insert("embed_tokens");
    } else if (model::is_head(module + ".weight")) {
      out.insert("lm_head");
    }
  }
  return comma_list(out);
}

// The part of `targets` that selects linear layers of the text model. Without `with_head` it is a
// list of plain names, which every backend takes.
std::string text_targets(const adapter::PeftAdapter& peft, const std::string& targets,
                         bool with_head) {
  if (targets == "re:all-linear") {
    return "all-linear";
  }
  const std::vector<std::string> suffixes = split(targets, ',');
  std::set<std::string> used;
  for (const adapter::LoraFactors& one : peft.factors) {
    const std::string weight = model::canonical_name("", one.module + ".weight");
    if (one.embedding || !one.parameter.empty() || model::is_outside_text_model(weight) ||
        (model::is_head(weight) && !with_head)) {
      continue;
    }
    if (targets.starts_with("re:") && with_head) {
      return targets;
    }
    const std::string module = "." + one.module;
    const auto suffix = std::ranges::find_if(
        suffixes, [&](const std::string& name) { return module.ends_with("." + name); });
    const bool keeps_suffix = with_head && suffix != suffixes.end();
    used.insert(keeps_suffix ? *suffix : module.substr(module.rfind('.') + 1));
  }
  return used.empty() ? "auto" : comma_list(used);
}

class FlagInheritance {
 public:
  FlagInheritance(const Parent& parent, const CanTrain& can_train, FlagValues& flags)
      : parent_(parent), can_train_(can_train), flags_(flags) {}

  Status run() {
    YETO_TRY(take("lora-r"));
    YETO_TRY(take("dora"));
    YETO_TRY(take_scale());
    if (config::is_diffusion(flags_)) {
      YETO_TRY(keeps_preset() ? Unit{} : take("lora-targets"));
      YETO_TRY(check_given("train-modules", stored("train-modules")));
      for (const FlagName name : config::FlagNames{"train-modules", "untie", "lora-expert-r"}) {
        YETO_TRY(take(name));
      }
      return Unit{};
    }
    const Result<adapter::PeftAdapter> peft = adapter::open_adapter(parent_.folder);
    if (!peft) {
      Error error = peft.error();
      error.what = "a run can start only from an adapter that Yeto can merge: " + error.what;
      return fail(error);
    }
    YETO_TRY(take_targets(*peft));
    YETO_TRY(take_experts());
    YETO_TRY(take_copies(*peft));
    take_quantization();
    return Unit{};
  }

 private:
  struct Value {
    FlagName name;
    std::string text;
  };

  // Empty if the adapter has no such setting.
  std::string stored(FlagName name) const {
    const auto found = parent_.form.find(std::string(name));
    return found == parent_.form.end() ? "" : found->second;
  }

  void set(FlagName name, const std::string& value) { flags_.set(name, {value, "", "rule"}); }

  bool set_if_supported(std::initializer_list<Value> values) {
    FlagValues changed = flags_;
    for (const auto& [name, value] : values) {
      changed.set(name, {value, "", "rule"});
    }
    if (!can_train_(changed)) {
      return false;
    }
    flags_ = std::move(changed);
    return true;
  }

  Status conflict(FlagName name, const std::string& value) const {
    return fail(ErrorCode::kConflict,
                value.empty() ? strf("the adapter was trained without --{}", name)
                              : strf("--{} {}: the adapter was trained with {}", name,
                                     flags_.text(name), value),
                parent_.folder.string(), "remove the flag: the adapter keeps its LoRA settings");
  }

  Status check_given(FlagName name, const std::string& value) const {
    if (flags_.given(name) && !same_modules(flags_.text(name), value)) {
      return conflict(name, value);
    }
    return Unit{};
  }

  Status take(FlagName name) {
    if (const std::string value = stored(name); !value.empty()) {
      YETO_TRY(check_given(name, value));
      set(name, value);
    }
    return Unit{};
  }

  // rsLoRA with alpha is plain LoRA with alpha·√r, and is delivered so. Both forms continue it.
  Status take_scale() {
    const double root = std::sqrt(number_of(stored("lora-r")).value_or(1));
    const bool stored_rs = stored("rslora") == "true";
    const double plain = number_of(stored("lora-alpha")).value_or(0) * (stored_rs ? root : 1);
    const auto is_given_alpha = [&](double alpha) {
      return flags_.given("lora-alpha") &&
             std::abs(flags_.number("lora-alpha") - alpha) <= 1e-6 * alpha;
    };
    const bool trained_rs = stored_rs || recorded_value(parent_, "rslora") == true;
    if (!trained_rs) {
      YETO_TRY(take("rslora"));
    } else if (!flags_.given("rslora") && !is_given_alpha(plain)) {
      set_if_supported({{"rslora", "true"}});
    }
    const double alpha = flags_.on("rslora") ? plain / root : plain;
    const std::string text = strf("{:.15g}", alpha);
    if (flags_.given("lora-alpha") && !is_given_alpha(alpha)) {
      return conflict("lora-alpha", text);
    }
    set("lora-alpha", text);
    return Unit{};
  }

  // Whether --lora-targets is the word that the adapter's list was made from.
  bool keeps_preset() const {
    return recorded_value(parent_, "lora_targets") == flags_.text("lora-targets");
  }

  Status take_targets(const adapter::PeftAdapter& peft) {
    if (keeps_preset()) {
      return Unit{};
    }
    const std::string all = stored("lora-targets");
    const std::string text = text_targets(peft, all, true);
    if (!check_given("lora-targets", text)) {
      YETO_TRY(check_given("lora-targets", all));
    }
    if (!set_if_supported({{"lora-targets", text}})) {
      set("lora-targets", text_targets(peft, all, false));
    }
    return Unit{};
  }

  Status take_experts() {
    const std::string rank = stored("lora-expert-r");
    if (config::leaves_experts_to_peft(flags_)) {  // That is a choice for a new adapter.
      set("lora-expert-r", rank.empty() ? "0" : "auto");
    }
    if (rank.empty() || flags_.text("lora-expert-r") == "0") {
      return Unit{};
    }
    YETO_TRY(check_given("lora-expert-r", rank));
    const auto with_peft = [&] {  // It adapts only the experts and routers that the targets name.
      const std::string targets = stored("lora-targets") + "," + parent_.form.at("expert-targets");
      return set_if_supported({{"lora-expert-r", rank}, {"lora-targets", targets}});
    };
    const bool is_set = rank == "peft" ? with_peft() : set_if_supported({{"lora-expert-r", rank}});
    if (!is_set && !flags_.given("lora-expert-r")) {
      set("lora-expert-r", "0");
    }
    return Unit{};
  }

  Status take_copies(const adapter::PeftAdapter& peft) {
    // Yeto cannot train one copy that is both embedding and head.
    const std::string copies =
        peft.config.shares_tied ? "" : trainable_copies(stored("train-modules"));
    YETO_TRY(check_given("train-modules", copies));
    // PEFT's copies are separate, whether the model ties them or not.
    std::string untie = stored("untie");
    if (untie.empty() || recorded_value(parent_, "train_modules").empty()) {
      untie = copies.empty() ? untie : "true";
    }
    if (untie.empty()) {
      return Unit{};
    }
    YETO_TRY(check_given("untie", untie));
    if (copies.empty()) {
      set_if_supported({{"untie", untie}});
    } else {
      set_if_supported({{"untie", untie}, {"train-modules", copies}});
    }
    return Unit{};
  }

  // Rollout engines do not load NF4, and frozen experts must be merged before quantization.
  void take_quantization() {
    const bool freezes_experts =
        !stored("lora-expert-r").empty() && flags_.text("lora-expert-r") == "0";
    if (recorded_value(parent_, "base_quantization") != "nf4" || config::is_rl(flags_) ||
        freezes_experts) {
      return;
    }
    if (!flags_.given("base-quantization")) {
      set_if_supported({{"base-quantization", "nf4"}});
    }
    if (recorded_value(parent_, "nf4_double") == false && !flags_.given("nf4-double") &&
        flags_.text("base-quantization") == "nf4") {
      set("nf4-double", "off");
    }
  }

  const Parent& parent_;
  const CanTrain& can_train_;
  FlagValues& flags_;
};

void inherit_template_args(const Parent& parent, FlagValues& flags) {
  const std::vector<std::string> given = flags.list("template-arg");
  const bool replaces_template = flags.has("chat-template");
  const std::string source =
      replaces_template ? config::read_template_flag(flags.text("chat-template"), "").value_or("")
                        : "";
  std::string words = flags.text("template-arg");
  for (const Json& argument : recorded_value(parent, "template_arg")) {
    const std::string word = argument.is_string() ? argument.get<std::string>() : "";
    const std::string name = word.substr(0, word.find('='));
    const bool is_given = std::ranges::any_of(
        given, [&](const std::string& one) { return one.starts_with(name + "="); });
    const bool is_read = !replaces_template || config::is_template_name(source, "") ||
                         source.find(name) != source.npos;
    // A line break would split the word. The delivered template has it as a default.
    if (!name.empty() && !is_given && is_read && word.find('\n') == word.npos) {
      words += (words.empty() ? "" : "\n") + word;
      set_data_flag(flags, "template-arg", words);
    }
  }
}

// The size of a diffusion run's images, if the parent was given one and this run is not.
void inherit_resolution(const Parent& parent, FlagValues& flags) {
  if (flags.given("resolution") || flags.given("height") || flags.given("width")) {
    return;
  }
  for (const FlagName name : config::FlagNames{"resolution", "height", "width"}) {
    const Json value = recorded_value(parent, std::string(name));
    if (value.is_string() || value.is_number()) {
      set_data_flag(flags, name, value.is_string() ? value.get<std::string>() : value.dump());
    }
  }
}

}  // namespace

Status inherit_flags(const Parent& parent, const CanTrain& can_train, FlagValues& flags) {
  YETO_TRY(require_adapter(parent));
  if (flags.text("tuning") == "full") {
    return fail(ErrorCode::kConflict, "an adapter cannot be trained further with --tuning full",
                parent.folder.string(),
                "merge the adapter with yeto merge and pass the result as --model");
  }
  YETO_TRY(check_text_files(parent, flags));
  inherit_data_flags(parent, flags);
  return FlagInheritance(parent, can_train, flags).run();
}

bool uses_parent_files(const FlagValues& flags) { return !flags.on("base-tokenizer"); }

Status check_text_files(const Parent& parent, const FlagValues& flags) {
  if (!uses_parent_files(flags) || config::is_diffusion(flags)) {
    return Unit{};
  }
  YETO_ASSIGN(const auto names, adapter::unlisted_text_files(parent.folder));
  if (!names.empty()) {
    return fail(ErrorCode::kDamaged, strf("the adapter's manifest does not list {}", names.front()),
                parent.folder.string(),
                "remove that file; to train with another template, pass --chat-template");
  }
  return Unit{};
}

void inherit_data_flags(const Parent& parent, FlagValues& flags) {
  if (!uses_parent_files(flags)) {
    return;
  }
  if (config::is_diffusion(flags)) {
    inherit_resolution(parent, flags);
    return;
  }
  inherit_template_args(parent, flags);
  if (flags.has("image-max-tokens") || flags.has("image-max-pixels")) {
    return;
  }
  if (const Json tokens = recorded_value(parent, "image_max_tokens"); tokens.is_string()) {
    set_data_flag(flags, "image-max-tokens", tokens.get<std::string>());
  }
  if (const Json pixels = recorded_value(parent, "image_max_pixels"); pixels.is_string()) {
    set_data_flag(flags, "image-max-pixels", pixels.get<std::string>());
  }
}

Result<Parent> open_local_parent(const std::string& place) {
  if (Place(place).is_remote()) {
    return fail(ErrorCode::kUsage, "only yeto launch downloads the adapter of --branch-from", place,
                "download it, and pass its folder");
  }
  YETO_ASSIGN(Parent parent, open_parent(place, {}, {}));
  YETO_TRY(require_adapter(parent));
  return parent;
}

}  // namespace yeto::lineage
