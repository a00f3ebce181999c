// SPDX-License-Identifier: Apache-2.0
#include "yeto/translate/translation.h"

#include <algorithm>
#include <filesystem>

#include "yeto/base/format.h"
#include "yeto/base/words.h"
#include "yeto/config/aliases.h"

namespace yeto::translate {
namespace {

constexpr std::size_t kErrorsMax = 100;
constexpr std::size_t kValuesMax = 1000;

// Flags that say the same thing in different ways. A given one replaces all translated ones.
constexpr Names kAlternativeFlags[] = {
    "epochs local-steps total-steps tokens", "warmup warmup-steps", "eval-every eval-steps",
    "batch-examples global-batch-size batch-tokens grad-accum", "val-data val-rows val-fraction"};

bool has_given_alternative(const config::FlagValues& given, std::string_view flag) {
  const auto is_given = [&](const std::string& name) {
    return given.given(FlagName::unchecked(name));
  };
  return std::ranges::any_of(kAlternativeFlags, [&](Names group) {
    return is_among(group, flag) && std::ranges::any_of(split(group, ' '), is_given);
  });
}

const Gap* find_gap(std::span<const Gap> gaps, const Node& node) {
  const auto found =
      std::ranges::find_if(gaps, [&](const Gap& gap) { return is_among(gap.keys, node.key); });
  return found == gaps.end() ? nullptr : &*found;
}

bool is_harmless(const Gap& gap, const Node& node) {
  if (gap.harmless.empty()) {
    return !node.is_on();
  }
  const std::string listed = plain_name(gap.harmless);
  const auto is_listed = [&](const Node& one) { return is_among(listed, plain_name(one.text)); };
  if (node.kind == Node::Kind::kScalar) {
    return is_listed(node);
  }
  return node.children.empty() ? is_among(listed, "[]")
                               : std::ranges::all_of(node.children, is_listed);
}

}  // namespace

std::string joined_by(const std::vector<std::string>& items, std::string_view separator) {
  std::string out;
  for (const std::string& item : items) {
    out += out.empty() ? item : std::string(separator) + item;
  }
  return out;
}

Translation::Translation(Node root, const config::FlagValues& given, config::ReadConfig read)
    : root_(std::move(root)), given_(given), read_(read) {
  skip_ignored_keys(root_);
}

void Translation::skip_ignored_keys(Node& document) {
  for (const std::string& name : given_.list("ignore-key")) {
    for (const Node& node : document.erase(name)) {
      skipped_.insert(name);
      std::string text = strf("{}:{}: {} is skipped, as --ignore-key asks", node.place.file,
                              node.place.line, node.path);
      if (std::ranges::count(out_.notes, text) == 0) {
        note(std::move(text));
      }
    }
  }
}

std::string Translation::value(FlagName flag) const {
  return (given_.given(flag) ? given_ : out_.values).text(flag);
}

std::string Translation::find_file(const std::string& path) const {
  const auto is_missing = [&](const std::string& file) {
    const Result<std::string> content = read_(file);
    return !content && content.error().code == ErrorCode::kNotFound;
  };
  std::string file = path;
  for (std::filesystem::path folder = root_.place.file; is_missing(file);) {
    if (!folder.has_relative_path()) {
      return "";
    }
    folder = folder.parent_path();
    file = (folder / path).string();
  }
  return file;
}

Result<Node> Translation::read_document(const std::string& path) {
  const std::string found = find_file(path);
  const std::string file = found.empty() ? path : found;
  YETO_ASSIGN(const std::string content, read_(file));
  YETO_ASSIGN(Node document, parse_document(content, file));
  skip_ignored_keys(document);
  return document;
}

std::string Translation::text(const Node& node, std::string_view preset) {
  if (!node.children.empty()) {
    refuse(node, "one value is expected, not a list or map");
  }
  return node ? node.text : std::string(preset);
}

// Transformers and Pydantic also take the single letters.
bool Translation::boolean(const Node& node, bool preset) {
  const std::string word = plain_name(node.text);
  if (is_among("true yes on t y", word) || number_of(word) == 1) {
    return true;
  }
  if (node.is_on() && !is_among("f n", word)) {
    refuse(node, strf("\"{}\" is neither true nor false; correct it", node.text));
  }
  return !node && preset;
}

double Translation::number(const Node& node, double preset) {
  std::string digits = node.text;
  std::erase(digits, '_');
  const std::optional<double> value = number_of(digits);
  if (node && !value) {
    refuse(node, "a number is expected");
  }
  return value.value_or(preset);
}

std::vector<std::string> Translation::items(const Node& node) {
  std::vector<std::string> out;
  for (const std::string& part : split(node.text, ',')) {
    if (const std::size_t first = part.find_first_not_of(' '); first != std::string::npos) {
      out.push_back(part.substr(first, part.find_last_not_of(' ') + 1 - first));
    }
  }
  if (node.is_map()) {
    refuse(node, "a list is expected, not a map");
  }
  for (const Node& item : node.children) {
    out.push_back(text(item));
  }
  return out;
}

std::string Translation::choose(const Node& node, Names choices, std::string_view preset) {
  const std::string chosen = text(node, preset);
  std::vector<std::string> known;
  for (const std::string& choice : split(choices, ' ')) {
    const std::vector<std::string> names = split(choice, '=');
    if (plain_name(names.front()) == plain_name(chosen)) {
      return names.back();
    }
    known.push_back(names.front());
  }
  refuse(node, strf("\"{}\" is not supported; Yeto has {}", chosen, joined_by(known, ", ")));
  return {};
}

void Translation::set(FlagName flag, const std::string& text, const Node& from) {
  const config::FlagSpec& spec = *config::find_flag(config::kLaunch, flag);
  if (text.empty() || given_.given(flag) || has_given_alternative(given_, spec.name)) {
    return;
  }
  if (value("training-mode") == "rl" && (spec.kinds & config::kRl) == 0) {
    refuse(from, strf("Yeto's RL has no --{}", spec.name));
    return;
  }
  if (++values_set_ > kValuesMax) {
    refuse({}, strf("the file gives more than {} values; name datasets by a folder or pattern",
                    kValuesMax));
    return;
  }
  const Result<std::string> checked = config::read_value(config::kLaunch, spec, spec.name, text);
  if (!checked) {
    refuse(from, strf("as --{}, \"{}\" {}", spec.name, text, checked.error().what));
    return;
  }
  std::vector<std::string> values =
      spec.repeats ? out_.values.list(flag) : std::vector<std::string>{};
  values.push_back(*checked);
  out_.values.set(flag, {joined_by(values, "\n"), text, "config", std::string(spec.name)});
}

void Translation::replace(FlagName flag, const std::vector<std::string>& texts) {
  for (const std::string& text : texts) {
    set(flag, text);
  }
  if (given_.given(flag)) {
    config::Setting setting = *given_.find(flag);
    setting.text = joined_by(texts, "\n");
    replaced_.set(flag, setting);
  }
}

void Translation::rename(const Node& map, std::span<const Rename> table) {
  for (const Rename& row : table) {
    const Node& node = map.take(row.keys);
    const config::FlagType type = config::find_flag(config::kLaunch, row.flag)->type;
    std::string value = text(node, row.preset);
    if (type == config::FlagType::kBool) {
      value = boolean(node) ? "true" : "";
    } else if (type != config::FlagType::kText) {
      std::erase(value, '_');  // YAML allows 32_768.
    }
    set(row.flag, value, node);
  }
}

void Translation::refuse(const Node& node, std::string_view why) {
  const std::size_t end = why.rfind("; ");
  config::FlagError error;
  error.code = ErrorCode::kConfig;
  error.what = (node.key.empty() ? "" : node.key + ": ") + std::string(why.substr(0, end));
  error.place = node ? node.place : root_.place;
  if (end != std::string_view::npos) {
    error.hints.emplace_back(why.substr(end + 2));
  } else if (node.path.empty()) {
    error.hints.emplace_back("change or remove it, if you accept another result");
  } else {
    error.hints.push_back(
        strf("change it, or pass --ignore-key {} if you accept another result", node.path));
  }
  const auto is_repeat = [&](const config::FlagError& earlier) {
    return earlier.what == error.what;
  };
  if (out_.errors.size() < kErrorsMax && std::ranges::none_of(out_.errors, is_repeat)) {
    out_.errors.push_back(std::move(error));
  }
}

void Translation::differ(const Node& node, std::string_view how) {
  out_.warnings.push_back(
      node ? strf("{}:{}: {}: {}", node.place.file, node.place.line, node.key, how)
           : strf("{}: {}", root_.place.file, how));
}

void Translation::classify(const Node& map, const KeyTable& table) {
  for (const Node& node : map.children) {
    const Gap* const refused = find_gap(table.refused, node);
    const Gap* const gap = refused != nullptr ? refused : find_gap(table.different, node);
    if (!node || node.was_read || (gap == nullptr && !is_among(table.no_effect, node.key))) {
      continue;
    }
    node.was_read = true;
    if (gap == nullptr || is_harmless(*gap, node)) {
      no_effect_.push_back(node.key);
    } else if (gap == refused) {
      refuse(node, strf("Yeto does not support {}", gap->text));
    } else {
      differ(node, gap->text);
    }
  }
}

void Translation::close(const Node& map, const KeyTable& table) {
  if (map.is_on() && !map.is_map()) {
    refuse(map, "a map of keys and values is expected");
    return;
  }
  classify(map, table);
  for (const Node& node : map.children) {
    if (node && !node.was_read) {
      close_key(node);
    }
  }
}

void Translation::close_key(const Node& node) {
  if (config::find_flag(config::kLaunch, plain_name(node.path)) != nullptr) {
    refuse(node, strf("this key has no translation; pass Yeto's flags on the command line or in a "
                      "second --config, or skip the key with --ignore-key {}",
                      node.path));
  } else if (node.holds_anchor) {
    differ(node, "this is no setting, so its value counts only where an alias uses it");
  } else {
    refuse(node, strf("this key has no translation, and might change the result; check its "
                      "spelling, or skip it with --ignore-key {}",
                      node.path));
  }
}

config::Config Translation::finish(std::string_view trainer) {
  if (value("model").empty() && out_.errors.empty()) {
    refuse(root_, "the file names no model; pass --model");
  }
  if (value("data").empty() && out_.errors.empty()) {
    refuse(root_, "the file names no training data; pass --data, or use yeto merge or yeto chat");
  }
  out_.notes.insert(out_.notes.begin(), strf("{} is read as a config of {}, with its defaults",
                                             root_.place.file, trainer));
  std::ranges::sort(no_effect_);
  no_effect_.erase(std::ranges::unique(no_effect_).begin(), no_effect_.end());
  if (!no_effect_.empty()) {
    note("no effect on the result beyond rounding: " + joined_by(no_effect_, ", "));
  }
  return std::move(out_);
}

}  // namespace yeto::translate
