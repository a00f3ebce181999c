// SPDX-License-Identifier: Apache-2.0
#include <yaml-cpp/eventhandler.h>
#include <yaml-cpp/yaml.h>

#include <algorithm>
#include <map>
#include <sstream>
#include <utility>

#include "yeto/base/format.h"
#include "yeto/config/config.h"
#include "yeto/config/nearest.h"

namespace yeto::config {
namespace {

struct Scalar {
  std::string text;
  YAML::Mark at;
};

struct Entry {
  Scalar key;
  std::vector<Scalar> values = {};
};

// Flattens a document. By events: a tree would hide repeated keys, and aliases could make it
// endless. Throws what the parser throws.
class Entries final : public YAML::EventHandler {
 public:
  const std::vector<Entry>& all() const { return all_; }

  void OnDocumentStart(const YAML::Mark& at) override {
    expect(!std::exchange(begun_, true), at, "a second document begins");
  }
  void OnDocumentEnd() override {}
  void OnAlias(const YAML::Mark& at, YAML::anchor_t) override {
    expect(false, at, "aliases are not read");
  }
  void OnMapStart(const YAML::Mark& at, const std::string&, YAML::anchor_t,
                  YAML::EmitterStyle::value) override {
    expect(next_ == Next::kRoot || next_ == Next::kValue, at, "a map cannot stand here");
    if (std::exchange(next_, Next::kKey) == Next::kValue) {
      all_.pop_back();  // the name of a group
    }
  }
  void OnMapEnd() override {}
  void OnSequenceStart(const YAML::Mark& at, const std::string&, YAML::anchor_t,
                       YAML::EmitterStyle::value) override {
    expect(std::exchange(next_, Next::kItem) == Next::kValue, at, "a list cannot stand here");
  }
  void OnSequenceEnd() override { next_ = Next::kKey; }
  void OnNull(const YAML::Mark& at, YAML::anchor_t) override {
    expect(next_ == Next::kRoot || next_ == Next::kValue, at, "a key or an item is empty");
    next_ = Next::kKey;
  }
  void OnScalar(const YAML::Mark& at, const std::string&, YAML::anchor_t,
                const std::string& text) override {
    expect(next_ != Next::kRoot, at, "this is no map of keys");
    // A refusal repeats what it refuses, and ends in logs.
    expect(text.find("PRIVATE KEY") == std::string::npos, at, "a private key stands here");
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
  std::vector<Entry> all_;
  Next next_ = Next::kRoot;
  bool begun_ = false;
};

std::string hint_for_unknown(Verb verb, const std::string& name) {
  for (const char* ending : {"token", "password", "secret", "api-key", "access-key"}) {
    if (name.ends_with(ending)) {
      return "secrets stay out of this file: give them by their service's own variables";
    }
  }
  std::vector<std::string> keys;
  for (const FlagSpec& spec : flag_table()) {
    if ((spec.verbs & verb) != 0 && is_config_key(spec)) {
      keys.emplace_back(spec.name);
    }
  }
  const std::vector<std::string> near = nearest(name, keys, 3);
  return near.empty() ? strf("yeto {} --help lists all flags", verb_name(verb))
                      : strf("nearest: {}", or_list(near));
}

Result<std::string> check_scalar(const FlagSpec& spec, const std::string& text) {
  bool on = false;
  if (spec.type != FlagType::kBool) {
    return check_value(spec, text);
  }
  if (!YAML::convert<bool>::decode(YAML::Node(text), on)) {
    return fail(ErrorCode::kType, "is neither true nor false");
  }
  return std::string(on ? "true" : "false");
}

class ConfigReader {
 public:
  ConfigReader(Verb verb, std::string file) : verb_(verb), file_(std::move(file)) {}

  Config read(const std::string& text) {
    Entries entries;
    try {
      std::istringstream in(text);
      YAML::Parser parser(in);
      while (parser.HandleNextDocument(entries)) {
      }
    } catch (const YAML::Exception& problem) {
      refuse(problem.mark, problem.msg, "write NAME: VALUE, one on each line");
      return std::move(out_);
    }
    for (const Entry& entry : entries.all()) {
      if (const FlagSpec* spec = spec_of(entry.key)) {
        take(*spec, entry);
      }
    }
    return std::move(out_);
  }

 private:
  // Null if the key is refused.
  const FlagSpec* spec_of(const Scalar& key) {
    std::string name = key.text;
    std::replace(name.begin(), name.end(), '_', '-');
    const FlagSpec* spec = find_flag(verb_, name);
    spec = spec == nullptr ? find_flag(kLaunch, name) : spec;
    if (spec == nullptr) {
      refuse(key.at, strf("yeto {} has no flag {}", verb_name(verb_), key.text),
             hint_for_unknown(verb_, name));
    } else if (!is_config_key(*spec)) {
      refuse(key.at, strf("{} is no part of a run", key.text), "give it on the command line");
    } else if (const auto [first, fresh] = lines_.emplace(spec->name, key.at.line + 1); !fresh) {
      refuse(key.at, strf("{} is given twice, first in line {}", key.text, first->second),
             spec->repeats ? "make one list of them" : "leave one of them out");
    } else {
      return spec;
    }
    return nullptr;
  }

  void take(const FlagSpec& spec, const Entry& entry) {
    const Scalar& key = entry.key;
    if (entry.values.empty()) {
      refuse(key.at, strf("{} has no value", key.text), "give one, or leave the key out");
    } else if (entry.values.size() > 1 && !spec.repeats) {
      refuse(key.at, strf("{} takes one value", key.text), "write it as on the command line");
    }
    Setting setting{"", "", "config"};
    for (const Scalar& value : entry.values) {
      const Result<std::string> checked = check_scalar(spec, value.text);
      if (!checked) {
        refuse(value.at, strf("{}: \"{}\" {}", key.text, value.text, checked.error().what),
               checked.error().hint.empty() ? std::string(spec.help) : checked.error().hint);
        return;
      }
      setting.text += (setting.text.empty() ? "" : "\n") + *checked;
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
    error.place = FilePlace{file_, at.line + 1, at.column + 1};
  }

  const Verb verb_;
  const std::string file_;
  std::map<std::string_view, int> lines_;  // of the keys so far
  Config out_;
};

// Words are quoted: to other readers of YAML a bare `off` or `yes` is a boolean.
std::string yaml_of(const FlagSpec& spec, const FlagValues& values) {
  std::string text = values.text(spec.name);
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
  return ConfigReader(verb, file).read(text);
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

bool is_config_key(const FlagSpec& spec) {
  // A file that lies around must not agree to anything, or end anything.
  static constexpr std::string_view kOfLine[] = {
      "dry-run", "yes",    "resume-run", "terminate", "any-owner", "discard-artifact",
      "force",   "forget", "issue",      "fix",       "only",      "seats",
      "uses"};
  return spec.section != "common" && std::ranges::count(kOfLine, spec.name) == 0;
}

}  // namespace yeto::config
