// SPDX-License-Identifier: Apache-2.0
#include <yaml-cpp/eventhandler.h>
#include <yaml-cpp/yaml.h>

#include <algorithm>
#include <map>
#include <optional>
#include <sstream>
#include <utility>

#include "yeto/base/format.h"
#include "yeto/base/words.h"
#include "yeto/config/aliases.h"
#include "yeto/config/config.h"
#include "yeto/config/hints.h"
#include "yeto/config/nearest.h"
#include "yeto/config/odd_characters.h"
#include "yeto/config/yaml_syntax.h"

namespace yeto::config {
namespace {

struct Scalar {
  std::string text;
  YAML::Mark at;
};

struct Entry {
  Scalar key;
  std::vector<Scalar> values = {};
  std::optional<YAML::Mark> nested = {};  // The first list item that is a list or map itself.
};

// Flattens a document. By events: a tree would hide repeated keys, and aliases could make it
// endless. Throws what the parser throws.
class Entries final : public YAML::EventHandler {
 public:
  const std::vector<Entry>& all() const { return all_; }

  void OnDocumentStart(const YAML::Mark&) override {}
  void OnDocumentEnd() override {}
  void OnAlias(const YAML::Mark& at, YAML::anchor_t) override {
    expect(false, at, "YAML aliases are not supported");
  }
  void OnMapStart(const YAML::Mark& at, const std::string&, YAML::anchor_t,
                  YAML::EmitterStyle::value) override {
    if (skips_nested(at)) {
      return;
    }
    if (std::exchange(next_, Next::kKey) == Next::kValue) {
      all_.pop_back();  // the name of a group
    }
  }
  void OnMapEnd() override { skipped_ = std::max(0, skipped_ - 1); }
  void OnSequenceStart(const YAML::Mark& at, const std::string&, YAML::anchor_t,
                       YAML::EmitterStyle::value) override {
    if (!skips_nested(at)) {
      expect(std::exchange(next_, Next::kItem) == Next::kValue, at, "a list needs a key");
    }
  }
  void OnSequenceEnd() override {
    next_ = skipped_ > 0 ? next_ : Next::kKey;
    OnMapEnd();
  }
  void OnNull(const YAML::Mark& at, YAML::anchor_t) override {
    if (skipped_ > 0) {
      return;
    }
    expect(next_ == Next::kRoot || next_ == Next::kValue, at, "a key or list item is empty");
    next_ = Next::kKey;
  }
  void OnScalar(const YAML::Mark& at, const std::string&, YAML::anchor_t,
                const std::string& text) override {
    expect(next_ != Next::kRoot, at, "the file is not a map of keys and values");
    // A refusal repeats what it refuses, and ends in logs.
    expect(text.find("PRIVATE KEY") == std::string::npos, at, "the file contains a private key");
    if (skipped_ > 0) {
      return;
    }
    if (next_ == Next::kKey) {
      all_.push_back({{text, at}});
      next_ = Next::kValue;
    } else {
      all_.back().values.push_back({text, at});
      next_ = next_ == Next::kItem ? Next::kItem : Next::kKey;
    }
  }

 private:
  enum class Next { kRoot, kKey, kValue, kItem };
  static void expect(bool good, const YAML::Mark& at, const char* otherwise) {
    if (!good) {
      throw YAML::ParserException(at, otherwise);
    }
  }
  // Skips lists and maps inside a list, so that the other keys of an Axolotl file get their hints.
  bool skips_nested(const YAML::Mark& at) {
    if (next_ != Next::kItem) {
      return false;
    }
    all_.back().nested = all_.back().nested.value_or(at);
    ++skipped_;
    return true;
  }
  std::vector<Entry> all_;
  int skipped_ = 0;  // The depth inside what is skipped.
  Next next_ = Next::kRoot;
};

std::string hint_for_unknown(Verb verb, const std::string& name) {
  for (const Verb reader : {verb, kLaunch}) {
    if (std::string equivalent = hint_for_flag(reader, name); !equivalent.empty()) {
      return equivalent;
    }
  }
  for (const char* ending : {"token", "password", "secret", "api-key", "access-key"}) {
    if (name.ends_with(ending)) {
      return "keep secrets out of this file; use the service's own environment variable";
    }
  }
  std::vector<std::string> similar = similar_flags(verb, name);
  std::erase_if(similar,
                [&](const std::string& key) { return !is_config_key(*find_flag(verb, key)); });
  return similar.empty() ? all_flags_hint(verb) : strf("did you mean {}", or_list(similar));
}

std::string flag_name_of(const Scalar& key) {
  std::string name = key.text;
  std::ranges::replace(name, '_', '-');
  return name;
}

Result<std::string> check_scalar(const FlagSpec& spec, const std::string& name,
                                 const std::string& text) {
  const FlagSpec& syntax = syntax_of(spec, name);
  bool on = false;
  const bool is_boolean = YAML::convert<bool>::decode(YAML::Node(text), on);
  if (syntax.type == FlagType::kBool) {
    if (!is_boolean) {
      return fail(ErrorCode::kType, "is neither true nor false");
    }
    return read_value(kLaunch, spec, name, on ? "true" : "false");
  }
  // Tools for YAML 1.1 write on, off, yes and no back as true and false.
  for (const std::string& choice : split(is_boolean ? syntax.choices : "", '|')) {
    if (bool meaning = false;
        YAML::convert<bool>::decode(YAML::Node(choice), meaning) && meaning == on) {
      return read_value(kLaunch, spec, name, choice);
    }
  }
  return read_value(kLaunch, spec, name, text);
}

// The items as one value, in the place of the first.
Scalar joined_by_commas(const std::vector<Scalar>& items) {
  Scalar out = items.front();
  for (std::size_t i = 1; i < items.size(); ++i) {
    out.text += "," + items[i].text;
  }
  return out;
}

constexpr std::string_view kKohyaPage =
    "docs/guide/from_kohya.md has the flags for the other settings";

class ConfigReader {
 public:
  ConfigReader(Verb verb, std::string text, std::string file)
      : verb_(verb), text_(std::move(text)), file_(std::move(file)) {}

  Config read() {
    Entries entries;
    try {
      std::istringstream in(checked_yaml(text_));
      YAML::Parser(in).HandleNextDocument(entries);
    } catch (const YAML::Exception& problem) {
      if (file_.ends_with(".toml")) {
        refuse(problem.mark, "a config file is YAML or JSON, not TOML",
               strf("pass a dataset.toml as --data; {}", kKohyaPage));
      } else {
        refuse(problem.mark, problem.msg, "write one NAME: VALUE per line");
      }
      return std::move(out_);
    }
    for (const Entry& entry : entries.all()) {
      if (entry.key.text == "process" && entry.nested) {
        refuse(entry.key.at, "this is a job file of ai-toolkit",
               strf("pass it as --data to train on its datasets; {}", kKohyaPage));
        return std::move(out_);
      }
    }
    for (const Entry& entry : entries.all()) {
      if (const RemovedFlag* const removed = removed_flag(flag_name_of(entry.key))) {
        const std::string value = entry.values.empty() ? "" : entry.values.front().text;
        const bool is_preset = value == removed->preset ||
                               (number_of(value) && number_of(value) == number_of(removed->preset));
        if (!value.empty() && !is_preset) {
          out_.warnings.push_back(
              strf("{}: {} has no effect any more: {}", file_, entry.key.text, removed->instead));
        }
      } else if (const FlagSpec* spec = spec_of(entry.key)) {
        take(*spec, entry);
      }
    }
    return std::move(out_);
  }

 private:
  // Null if the key is refused.
  const FlagSpec* spec_of(const Scalar& key) {
    const std::string name = flag_name_of(key);
    const FlagSpec* spec = find_flag(verb_, name);
    spec = spec == nullptr ? find_flag(kLaunch, name) : spec;
    if (spec == nullptr) {
      refuse(key.at, strf("yeto {} has no flag {}", verb_name(verb_), key.text),
             hint_for_unknown(verb_, name));
    } else if (!is_config_key(*spec)) {
      refuse(key.at, strf("{} is not allowed in a config file", key.text),
             "pass it on the command line");
    } else if (const auto [first, fresh] = lines_.emplace(spec->name, key.at.line + 1); !fresh) {
      refuse(key.at, strf("{} is given twice, first on line {}", key.text, first->second),
             spec->repeats ? "combine them in one list" : "remove one of them");
    } else {
      return spec;
    }
    return nullptr;
  }

  void take(const FlagSpec& spec, const Entry& entry) {
    const Scalar& key = entry.key;
    const std::string name = flag_name_of(key);
    const bool joins = takes_comma_list(spec) && !entry.values.empty();
    const std::vector<Scalar> values =
        joins ? std::vector{joined_by_commas(entry.values)} : entry.values;
    if (entry.nested) {
      refuse(*entry.nested, strf("the items of {} cannot be lists or maps", key.text),
             "write each item as on the command line");
    } else if (entry.values.empty()) {
      refuse(key.at, strf("{} has no value", key.text), "set a value, or remove the key");
    } else if (values.size() > 1 && !spec.repeats) {
      refuse(key.at, strf("{} takes one value", key.text), "write it as on the command line");
    }
    Setting setting{"", "", "config", name};
    for (const Scalar& value : values) {
      const Result<std::string> checked = check_scalar(spec, name, value.text);
      if (!checked) {
        refuse(value.at, strf("{}: \"{}\" {}", key.text, value.text, checked.error().what),
               checked.error().hint.empty() ? std::string(syntax_of(spec, name).help)
                                            : checked.error().hint);
        return;
      }
      setting.text += setting.text.empty() ? *checked : '\n' + *checked;
      setting.given = value.text;
    }
    if ((spec.verbs & verb_) != 0) {
      out_.values.set(spec.name, std::move(setting));
    }
  }

  void refuse(const YAML::Mark& at, std::string what, std::string hint) {
    FlagError& error = out_.errors.emplace_back();
    error.code = ErrorCode::kConfig;
    error.what = std::move(what);
    error.hints = {std::move(hint)};
    // Only the first errors, because each search reads the whole text.
    if (constexpr std::size_t kSearched = 20; out_.errors.size() <= kSearched) {
      if (std::string odd = odd_character_near(text_, at.line); !odd.empty()) {
        error.hints.insert(error.hints.begin(), std::move(odd));
      }
    }
    error.place = FilePlace{file_, at.line + 1, at.column + 1};
  }

  const Verb verb_;
  const std::string text_;
  const std::string file_;
  std::map<std::string_view, int> lines_;  // of the keys so far
  Config out_;
};

// Words are quoted: to other readers of YAML a bare `off` or `yes` is a boolean.
std::string yaml_of(const FlagSpec& spec, const FlagValues& values) {
  std::string text = text_to_type(spec, values.text(spec.name));
  const bool number = spec.type != FlagType::kText && spec.type != FlagType::kChoice &&
                      check_value({.type = FlagType::kFloat}, text).has_value();
  if (number || spec.type == FlagType::kBool) {
    return text;
  }
  YAML::Emitter out;
  out.SetStringFormat(YAML::DoubleQuoted);
  if (spec.repeats) {
    out << YAML::Flow << values.list(spec.name);
  } else {
    out << text;
  }
  return out.c_str();
}

}  // namespace

Config parse_config(Verb verb, const std::string& text, const std::string& file) {
  Config config = ConfigReader(verb, text, file).read();
  if (const std::string odd = first_invisible_character(text); !odd.empty()) {
    config.warnings.push_back(strf("{}: {}", file, odd));
  }
  return config;
}

ParsedLine parse_line(Verb verb, std::span<const std::string> args, ReadConfig read,
                      ReadVariable environment) {
  const auto load = [&](const std::string& file) {
    return read(file).map([&](const std::string& text) { return parse_config(verb, text, file); });
  };
  return read_line(verb, args, read != nullptr ? LoadConfig(load) : nullptr, environment);
}

std::string print_config(Verb verb, const FlagValues& values) {
  std::string given;
  std::string defaults;
  for (const FlagSpec& spec : flag_table()) {
    if ((spec.verbs & verb) == 0 || !is_config_key(spec) || !values.has(spec.name)) {
      continue;
    }
    const std::string line = strf("{}: {}\n", spec.name, yaml_of(spec, values));
    if (values.given(spec.name) || values.find(spec.name)->origin == "env") {
      given += line;
    } else {
      defaults += "# " + line;
    }
  }
  return strf("{}\n# Defaults:\n{}", given, defaults);
}

}  // namespace yeto::config
