// SPDX-License-Identifier: Apache-2.0
// Axolotl's `datasets`, with their prompt formats and chat templates.
#include <algorithm>
#include <filesystem>
#include <set>

#include "yeto/base/format.h"
#include "yeto/base/words.h"
#include "yeto/data/rows/recipe.h"
#include "yeto/translate/trainers.h"

namespace yeto::translate {
namespace {

constexpr Gap kDatasetRefusals[] = {
    {"roles_to_train",
     "other roles than the assistant; remove it, and use train_on_inputs, or give every turn the "
     "field that message_field_training names",
     "assistant gpt model bot ai"},
    {"train_on_eos train_on_eot", "training without end tokens", "turn all last"},
    {"message_field_training_detail", "training parts of a message"},
    {"input_transform", "this change of the rows; make it in the data"},
    {"field_thinking template_thinking_key", "this name for reasoning",
     "reasoning_content thinking"},
};

constexpr Gap kDatasetDifferences[] = {
    {"split_thinking", "Yeto finds reasoning in <think> tags by itself, but not in other tags"},
};

struct PromptStyle {
  std::string_view name;
  std::string_view system;
  std::string_view question;
  std::string_view with_input = {};
  std::string_view answer_end = {};
};

constexpr PromptStyle kPromptStyles[] = {
    {"chat", "SYSTEM: {system}\n",
     "USER: {instruction}\nASSISTANT:", "USER: {instruction}\n{input}\nASSISTANT:"},
    {"phi", "<|system|>\n{system}<|end|>\n", "<|user|>\n{instruction}<|end|>\n<|assistant|>\n",
     "<|user|>\n{instruction}<|end|>{input}<|assistant|>"},
    {"chatml", "<|im_start|>system\n{system}<|im_end|>\n",
     "<|im_start|>user\n{instruction}<|im_end|>\n<|im_start|>assistant\n",
     "<|im_start|>user\n{instruction}\n{input}<|im_end|>\n<|im_start|>assistant\n", "<|im_end|>"},
    {"llama3", "<|start_header_id|>system<|end_header_id|>\n\n{system}<|eot_id|>",
     "<|start_header_id|>user<|end_header_id|>\n\n{instruction}<|eot_id|>"
     "<|start_header_id|>assistant<|end_header_id|>\n\n",
     "", "<|eot_id|>"},
};

// The second half of a type such as chatml.intel.
struct PreferenceLayout {
  Names names;  // With the training mode.
  Names question_columns;
  std::string_view answer_part = {};
};

constexpr PreferenceLayout kPreferenceLayouts[] = {
    {"dpo.default", "prompt input question instruction"},
    {"dpo.intel kto.intel", "question"},
    {"dpo.icr", "input"},
    {"kto.argilla", "instruction"},
    {"dpo.prompt_pairs kto.prompt_pairs kto.ultra", "prompt"},
    {"dpo.ultra", "prompt", ".1.content"},
    {"dpo.argilla_chat", "chosen.0.content", ".1.content"},
    {"kto.argilla_chat", "completion.0.content", ".1.content"},
};

using Replacements = std::vector<std::pair<std::string, std::string>>;

// In one pass, so that a replacement is not replaced again.
std::string with_replacements(std::string_view text, const Replacements& replacements) {
  std::string out;
  while (!text.empty()) {
    const auto found = std::ranges::find_if(
        replacements, [&](const auto& one) { return text.starts_with(one.first); });
    out += found != replacements.end() ? found->second : std::string(1, text.front());
    text.remove_prefix(found != replacements.end() ? found->first.size() : 1);
  }
  return out;
}

// From {NAME} to the column that field_NAME names.
Replacements field_columns(Translation& job, const Node& type, Names names) {
  Replacements out = {{"{{", "{{"}};
  for (const std::string& name : split(names, ' ')) {
    out.emplace_back("{" + name + "}", "{" + job.text(type.take("field_" + name), name) + "}");
  }
  return out;
}

std::vector<std::string> answer_fields(const Translation& job) {
  return split(job.value("training-mode") == "dpo" ? "chosen rejected" : "completion", ' ');
}

void add_own_instruction_format(Translation& job, const Node& type, DataSource& source) {
  const Replacements columns = field_columns(job, type, "system instruction input output");
  const std::string system = job.text(type.take("system_format"), "{system}");
  const std::string preset =
      with_replacements(job.text(type.take("system_prompt")), {{"{", "{{"}, {"}", "}}"}});
  const std::string with_input = job.text(type.take("format"), "{instruction} {input} ");
  const std::string needs_input = "{?" + job.text(type.take("field_input"), "input") + "}";
  const std::string without = job.text(type.take("no_input_format"), "{instruction} ");
  for (const std::string& start :
       {with_replacements(system, columns),
        preset.empty() ? preset : with_replacements(system, {{"{system}", preset}})}) {
    source.add("prompt", start + with_replacements(with_input, columns) + needs_input);
    source.add("prompt", start + with_replacements(without, columns));
  }
  source.add("completion", with_replacements("{output}", columns));
}

void add_own_preference_format(Translation& job, const Node& type, DataSource& source) {
  Replacements columns = field_columns(job, type, "system prompt chosen rejected completion label");
  for (const std::string& field : answer_fields(job)) {
    source.add(field, with_replacements(job.text(type.take(field + "_format"), "{" + field + "}"),
                                        columns));
  }
  source.add("label",
             job.value("training-mode") == "kto" ? with_replacements("{label}", columns) : "");
  const std::string prompt = job.text(type.take("prompt_format"), "{prompt}");
  source.add("prompt", with_replacements(prompt, columns));
  columns.emplace(columns.begin(), "{system}", "");
  source.add("prompt", with_replacements(prompt, columns));
}

void add_preference_style(const Translation& job, const PromptStyle& style,
                          const PreferenceLayout& layout, DataSource& source) {
  for (const std::string& column : split(layout.question_columns, ' ')) {
    const std::string question =
        with_replacements(style.question, {{"{instruction}", "{" + column + "}"}});
    source.add("prompt", column.ends_with(".content") ? "" : std::string(style.system) + question);
    source.add("prompt", question);
  }
  for (const std::string& field : answer_fields(job)) {
    source.add(field, strf("{{{}{}}}{}", field, layout.answer_part, style.answer_end));
  }
  source.add_column("label", job.value("training-mode") == "kto" ? "label" : "");
}

// For types such as alpaca:chatml and llama3.ultra. False if there is no such type.
bool add_named_style(const Translation& job, const std::string& type, DataSource& source) {
  const std::string mode = job.value("training-mode");
  for (const PromptStyle& style : kPromptStyles) {
    if (mode == "sft" && type == strf("alpaca:{}", style.name) && !style.with_input.empty()) {
      const auto preamble = [&](std::string_view text) {
        return with_replacements(style.system, {{"{system}", std::string(text)}});
      };
      source.add("prompt", preamble(data::kAlpacaPreambles[0]).append(style.with_input));
      source.add("prompt", preamble(data::kAlpacaPreambles[1]).append(style.question));
      source.add_column("completion", "output");
      return true;
    }
    for (const PreferenceLayout& layout : kPreferenceLayouts) {
      if (!style.answer_end.empty() && type.starts_with(style.name) &&
          is_among(layout.names, mode + type.substr(style.name.size()))) {
        add_preference_style(job, style, layout, source);
        return true;
      }
    }
  }
  return false;
}

void add_conversation(Translation& job, const Node& entry, DataSource& source) {
  const std::string messages = job.text(entry.take("field_messages"), "messages");
  if (job.value("training-mode") == "dpo") {
    source.add("format", "alpaca");  // It applies the template to a string too.
    source.add_column("prompt",
                      entry.find("type").text.starts_with("chat_template.argilla") ? "" : messages);
    for (const std::string& field : answer_fields(job)) {
      source.add_column(field, job.text(entry.take("field_" + field), field));
    }
  } else {
    source.add("format", "openai");
    source.add("drop", job.boolean(entry.take("drop_system_message")) ? "system" : "");
    source.add_column("messages", messages);
    for (const std::string field : {"system", "tools"}) {
      const Node& column = entry.take("field_" + field);
      source.add_column(field, job.text(column, field));
      if (column && column.text != field) {
        job.differ(column, strf("Yeto reads this column; Axolotl always reads {}", field));
      }
    }
    if (job.take("processor_type").is_on()) {
      source.add_column("images", "images");
      source.add_column("images", "image");
    }
  }
  const Node& mappings = entry.take("message_property_mappings");
  for (const std::string field : {"role", "content"}) {
    translate_message_key(job, field, mappings.take(field));
    translate_message_key(job, field, entry.take("message_field_" + field));
  }
  for (const Node& mapping : mappings.children) {
    job.classify(mappings, {mapping.text == mapping.key ? mapping.key : ""});
  }
  job.close(mappings);
  translate_message_key(job, "train", entry.take("message_field_training"));
  for (const Node& role : entry.take("roles").children) {
    check_role_names(job, role.key, role);
  }
}

bool uses_chat_template(const Node& entry) {
  return is_among(
      "chat_template chat_template.default chat_template.argilla chat_template.argilla_chat",
      entry.find("type").text);
}

// A text file would be read without an error in either type.
void check_file_type(Translation& job, const Node& entry) {
  const Node& type = entry.find("ds_type");
  for (const std::string& file : job.items(entry.find("data_files path"))) {
    const std::string extension = std::filesystem::path(file).extension().string();
    if (type && is_among(".txt .json .jsonl .csv", extension) &&
        (extension == ".txt") != (type.text == "text")) {
      job.refuse(type, strf("Yeto takes the type of {} from its extension; rename the file", file));
    }
  }
}

void add_axolotl_dataset(Translation& job, FlagName flag, const Node& entry) {
  const Node& type = entry.take("type");
  const bool is_sft = job.value("training-mode") == "sft";
  DataSource source;
  // Under `datasets`, Axolotl can use the type pretrain only for rows that are token ids already.
  if (!type.is_on() || type.text == (is_sft ? "pretrain" : "passthrough.default")) {
    source.add("format", is_sft ? "tokens" : "");
  } else if (uses_chat_template(entry)) {
    add_conversation(job, entry, source);
  } else if (is_sft && is_among("alpaca alpaca:instruct alpaca_instruct", type.text)) {
    source.add("format", "alpaca-text");
  } else if (is_sft && type.text == "completion") {
    source.add_column("text", job.text(entry.take("field"), "text"));
  } else if (type.is_map()) {
    source.add("format", "prompt-completion");
    (is_sft ? add_own_instruction_format : add_own_preference_format)(job, type, source);
    job.close(type, {"field"});
  } else if (add_named_style(job,
                             type.text == "alpaca_chat"
                                 ? "alpaca:" + job.text(entry.take("conversation"), "chat")
                                 : type.text,
                             source)) {
    source.add("format", "prompt-completion");
  } else if (job.given().given(flag)) {
    job.differ(type, strf("--{} replaces this dataset and its format", flag));
    return;
  } else if (type.text.starts_with("sharegpt")) {
    job.refuse(type,
               "Axolotl has removed this type; write type: chat_template and field_messages: "
               "conversations");
    return;
  } else {
    job.refuse(type, strf("Yeto has no dataset type \"{}\", and runs no code that a config names; "
                          "convert the rows, and use chat_template, alpaca or completion",
                          type.text));
    return;
  }
  if (const Node& least = job.take("min_sample_len"); least.is_on() && is_sft) {
    source.add("min-tokens", strf("{:.0f}", job.number(least, 1)));
    if (type.text == "completion") {
      job.differ(least, "it applies to whole texts, so the short last window of a long text stays");
    }
  }
  if (const Node& shards = entry.take("shards"); job.number(shards, 1) > 1) {
    const double share = 100 / job.number(shards, 1);
    const double index = job.number(entry.take("shards_idx"), 0);
    source.options.push_back(strf("slice={:g}%:{:g}%", index * share, (index + 1) * share));
    job.differ(shards, "the shard is a part of the rows in their order, not of shuffled rows");
  }
  for (const Names key : {"train_on_eos", "train_on_eot"}) {
    if (uses_chat_template(entry) && is_among("all last", entry.find(key).text)) {
      job.differ(entry.take(key), "the end token of each trained turn is trained, and no other");
    }
  }
  if (!uses_chat_template(entry)) {
    job.classify(entry, {"roles* train_on_eo* message_* drop_system_message split_thinking"});
  }
  check_file_type(job, entry);
  emit_dataset(job, flag, entry, source);
  job.close(
      entry,
      {"ds_type trust_remote_code preprocess_shards chat_template* train_on_split "
       "conversation field* shards_idx input_format logprobs_field temperature drop_system_message",
       kDatasetRefusals, kDatasetDifferences});
}

// A dataset's own template comes before that of the file, which replaces the tokenizer's.
bool has_own_template(const Translation& job, const Node& entry) {
  const std::string& name = entry.find("chat_template").text;
  if (name.starts_with("tokenizer_default")) {
    return name != "tokenizer_default" && !job.root().find("chat_template chat_template_jinja");
  }
  return static_cast<bool>(entry.find("chat_template chat_template_jinja"));
}

void translate_axolotl_template(Translation& job, const Node& datasets) {
  const Node* owner = &job.root();
  std::set<std::string> templates;
  for (const Node& entry : datasets.children) {
    if (uses_chat_template(entry)) {
      owner = has_own_template(job, entry) ? &entry : &job.root();
      const std::string& name = owner->take("chat_template").text;
      const std::string& jinja = owner->take("chat_template_jinja").text;
      templates.insert(name == "tokenizer_default" ? "" : name + jinja);
      entry.take("chat_template");
    }
  }
  if (templates.empty() && job.value("training-mode") == "sft") {
    job.note("these datasets use no chat template, so prompt the result in their own format");
  } else if (templates.size() > 1) {
    job.refuse(datasets, "they have different chat templates; choose one for all");
  }
  const Node& name = owner->take("chat_template");
  if (const Node& jinja = owner->take("chat_template_jinja");
      jinja && (!name || name.text == "jinja")) {
    job.set("chat-template", job.text(jinja), jinja);
    if (!name && owner != &job.root() && job.value("training-mode") == "sft") {
      job.differ(jinja, "Yeto uses this template; Axolotl does so only with chat_template: jinja");
    }
  } else if (name.text != "tokenizer_default") {
    translate_template_name(job, name);
  }
  translate_template_args(job, job.take("chat_template_kwargs"));
  job.classify(job.root(), {"chat_template*"});
  if (job.value("training-mode") != "sft") {
    return;
  }
  for (const std::string& token :
       templates.empty() ? std::vector<std::string>{} : job.items(job.take("eot_tokens"))) {
    job.set("special-token", "eot_token=" + token);
  }
  // Axolotl's collator for images finds the answers only in these templates.
  constexpr Names kMasked = "qwen2_vl qwen3_5 gemma3* gemma4* llama4 pixtral mistral_v7_tekken";
  const bool masks_nothing = job.take("processor_type").is_on() && !is_among(kMasked, name.text);
  job.set("train-on",
          job.boolean(job.take("train_on_inputs")) || masks_nothing ? "all" : "assistant");
}

// Axolotl streams its first entry, which may be far too large to download.
void translate_pretraining_dataset(Translation& job, const Node& entries) {
  const Node& entry = entries.children.empty() ? entries : entries.children.front();
  std::error_code ignored;
  if (!entry.find("data_files") && !std::filesystem::exists(entry.find("path").text, ignored) &&
      !job.given().given("data")) {
    job.refuse(entries,
               "Yeto downloads a dataset as a whole; name the files to train on in data_files");
    return;
  }
  job.choose(entry.take("type"), "pretrain completion", "pretrain");
  DataSource source;
  source.add_column("text", job.text(entry.take("text_column"), "text"));
  if (const Node& skip = entry.take("skip"); skip.is_on()) {
    source.options.push_back(strf("slice={:.0f}:", job.number(skip, 0)));
  }
  emit_dataset(job, "data", entry, source);
  job.close(entry.is_map() ? entry : Node{}, {"trust_remote_code"});
  job.set("overlong", "split");
  job.differ(
      entries,
      "the rows of its first entry are shuffled as a whole, and long texts are split into windows");
}

}  // namespace

void translate_axolotl_datasets(Translation& job) {
  const Node& datasets = job.take("datasets");
  const Node& streamed = job.take("pretraining_dataset");
  if (streamed.is_on() && (datasets.is_on() || job.value("training-mode") != "sft")) {
    job.refuse(streamed, "it cannot be combined with datasets or rl; remove one of them");
  } else if (streamed.is_on()) {
    translate_pretraining_dataset(job, streamed);
  }
  translate_axolotl_template(job, datasets);
  for (const Node& entry : datasets.children) {
    add_axolotl_dataset(job, "data", entry);
  }
  for (const Node& entry : job.take("test_datasets").children) {
    add_axolotl_dataset(job, "val-data", entry);
  }
  const auto is_text = [](const Node& entry) { return entry.find("type").text == "completion"; };
  if (std::ranges::any_of(datasets.children, is_text)) {
    job.set("overlong", "split");
    if (!std::ranges::all_of(datasets.children, is_text)) {
      job.differ(
          datasets,
          "long rows of all datasets are split into windows, not only those of type completion");
    }
  }
}

}  // namespace yeto::translate
