// SPDX-License-Identifier: Apache-2.0
// Checks of single values, and the set of values a line ends with.
#include <algorithm>
#include <charconv>
#include <cmath>
#include <cstdlib>

#include "yeto/base/format.h"
#include "yeto/base/place.h"
#include "yeto/base/words.h"
#include "yeto/config/flags.h"
#include "yeto/config/nearest.h"

namespace yeto::config {
namespace {

// A store keeps its file:// URL, which says that every machine has that folder.
Result<std::string> check_place(std::string_view flag, std::string_view text) {
  constexpr std::string_view kStores =
      "control-store checkpoint-copy checkpoint snapshot-store rl-store cache-store";
  YETO_ASSIGN(const Place place, is_among("output to out", flag) ? Place::parse_output(text)
                                 : is_among(kStores, flag)       ? Place::parse(text)
                                                                 : Place(text));
  if (flag == "out" && place.is_url()) {
    return fail(ErrorCode::kConfig, "takes a path on this machine, not a URL", "",
                "yeto export uploads with --to");
  }
  return place.text();
}

std::optional<std::int64_t> as_int(std::string_view text) {
  std::int64_t value = 0;
  const auto [end, problem] = std::from_chars(text.data(), text.data() + text.size(), value);
  if (problem != std::errc() || end != text.data() + text.size() || text.empty()) {
    return std::nullopt;
  }
  return value;
}

tl::unexpected<Error> wrong_type(const char* expected) {
  return fail(ErrorCode::kType, strf("is not {}", expected));
}

Result<std::string> in_range(const FlagSpec& spec, double value, std::string text) {
  if (!range_of(spec.range).holds(value)) {
    return fail(ErrorCode::kRange, "is out of range", {},
                strf("the allowed range is {}", spec.range));
  }
  return text;
}

Result<std::string> check_int(const FlagSpec& spec, std::string_view text) {
  const std::optional<std::int64_t> value = as_int(text);
  if (!value) {
    return wrong_type("a whole number");
  }
  return in_range(spec, static_cast<double>(*value), strf("{}", *value));
}

Result<std::string> check_count(const FlagSpec& spec, std::string_view text) {
  static const std::map<char, double> kScale = {{'k', 1e3}, {'M', 1e6}, {'B', 1e9}, {'T', 1e12}};
  double scale = 1;
  std::string_view digits = text;
  if (!text.empty()) {
    const char last = text.back() == 'K' ? 'k' : text.back();
    if (const auto found = kScale.find(last); found != kScale.end()) {
      scale = found->second;
      digits.remove_suffix(1);
    }
  }
  const std::optional<double> value = number_of(digits);
  double scaled = value.value_or(0.5);
  if (scale != 1) {  // Rounding to 15 digits makes 1.1k exactly 1100.
    scaled = number_of(strf("{:.15g}", scaled * scale)).value_or(0.5);
  }
  if (!value || scaled != std::floor(scaled) || std::abs(scaled) > 9e15) {
    return wrong_type("a whole number, optionally followed by k, M, B or T");
  }
  return in_range(spec, scaled, strf("{}", static_cast<std::int64_t>(scaled)));
}

Result<std::string> check_bytes(const FlagSpec& spec, std::string_view text) {
  static const std::map<std::string_view, double> kScale = {
      {"", 1},         {"kB", 1e3},     {"MB", 1e6},     {"GB", 1e9},    {"TB", 1e12},
      {"KiB", 0x1p10}, {"MiB", 0x1p20}, {"GiB", 0x1p30}, {"TiB", 0x1p40}};
  const std::size_t end = std::min(text.find_first_not_of("0123456789.eE+-"), text.size());
  const std::optional<double> value = number_of(text.substr(0, end));
  const auto scale = kScale.find(text.substr(end));
  if (!value || scale == kScale.end() ||
      std::floor(*value * scale->second) != *value * scale->second) {
    return wrong_type(
        "a number of bytes, optionally followed by kB, MB, GB, TB, KiB, MiB, GiB or TiB");
  }
  const double bytes = *value * scale->second;
  YETO_TRY(in_range(spec, bytes, ""));
  return strf("{}", static_cast<std::int64_t>(bytes));
}

Result<std::string> check_float(const FlagSpec& spec, std::string_view text) {
  const std::optional<double> value = number_of(text);
  if (!value) {
    return wrong_type("a number");
  }
  return in_range(spec, *value, std::string(text));
}

Result<std::string> check_duration(const FlagSpec& spec, std::string_view text) {
  static const std::map<char, double> kScale = {{'s', 1}, {'m', 60}, {'h', 3600}, {'d', 86400}};
  const auto unit = text.empty() ? kScale.end() : kScale.find(text.back());
  const bool bare = unit == kScale.end();
  const std::optional<double> value = number_of(bare ? text : text.substr(0, text.size() - 1));
  if (!value) {
    return wrong_type("a duration such as 90s, 15m, 2h or 1d");
  }
  return check_float(spec, strf("{}", *value * (bare ? 1 : unit->second)));
}

bool is_choice(const FlagSpec& spec, std::string_view text) {
  return !spec.choices.empty() && std::ranges::count(split(spec.choices, '|'), text) > 0;
}

Result<std::string> check_choice(const FlagSpec& spec, std::string_view text) {
  if (is_choice(spec, text)) {
    return std::string(text);
  }
  for (const auto& [other, choice] :
       {std::pair("legacy", "spans"), {"dynamic", "open"}, {"true", "on"}, {"false", "off"}}) {
    if (text == other && is_choice(spec, choice)) {
      return std::string(choice);
    }
  }
  const std::vector<std::string> words = split(spec.choices, '|');
  const std::vector<std::string> near = nearest(text, words, 1);
  return fail(ErrorCode::kType, strf("is not one of {}", or_list(words)), {},
              near.empty() ? "" : strf("did you mean {}", near.front()));
}

Result<std::string> check_pair(const FlagSpec& spec, std::string_view text) {
  const std::vector<std::string> parts = split(text, ',');
  if (parts.size() != 2 || !number_of(parts[0]) || !number_of(parts[1])) {
    return wrong_type("two numbers separated by a comma");
  }
  YETO_TRY(in_range(spec, *number_of(parts[0]), parts[0]));
  YETO_TRY(in_range(spec, *number_of(parts[1]), parts[1]));
  return std::string(text);
}

Result<std::string> check_name(std::string_view text) {
  const auto is_alphanumeric = [](char c) {
    return (c >= 'a' && c <= 'z') || (c >= 'A' && c <= 'Z') || (c >= '0' && c <= '9');
  };
  const auto is_allowed = [&](char c) {
    return is_alphanumeric(c) || c == '-' || c == '_' || c == '.';
  };
  if (text.empty() || text.size() > 64 || !is_alphanumeric(text[0]) ||
      !std::ranges::all_of(text, is_allowed)) {
    return fail(ErrorCode::kType, "is not a valid run name", {},
                "use up to 64 letters, digits, dots, - and _, and begin with a letter or digit");
  }
  return std::string(text);
}

}  // namespace

// Rows are checked by a test, so the text is known to be of the form "[a,b)".
FlagRange range_of(std::string_view text) {
  FlagRange out;
  if (text.empty()) {
    return out;
  }
  const std::string body(text.substr(1, text.size() - 2));
  out.low_open = text.front() == '(';
  out.high_open = text.back() == ')';
  out.low = std::strtod(body.c_str(), nullptr);
  out.high = std::strtod(body.c_str() + body.find(',') + 1, nullptr);
  return out;
}

Result<std::string> check_value(const FlagSpec& spec, std::string_view text) {
  if (is_choice(spec, text)) {
    return std::string(text);
  }
  switch (spec.type) {
    case FlagType::kText:
      if (text.empty()) {
        return fail(ErrorCode::kType, "is empty");
      }
      if (spec.repeats && text.find('\n') != std::string_view::npos) {
        return fail(ErrorCode::kType, "contains a line break");
      }
      return check_place(spec.name, text);
    case FlagType::kInt:
    case FlagType::kIntOr:
      return check_int(spec, text);
    case FlagType::kCount:
      return check_count(spec, text);
    case FlagType::kFloat:
    case FlagType::kFloatOr:
    case FlagType::kSeconds:
      return check_float(spec, text);
    case FlagType::kBool:
      return std::string(text);
    case FlagType::kChoice:
      return check_choice(spec, text);
    case FlagType::kBytesOr:
      return check_bytes(spec, text);
    case FlagType::kPercent:
      return check_float(spec, text.ends_with('%') ? text.substr(0, text.size() - 1) : text);
    case FlagType::kDuration:
      return check_duration(spec, text);
    case FlagType::kChoices:
      for (const std::string& word : split(text, ',')) {
        YETO_TRY(check_choice(spec, word));
      }
      return std::string(text);
    case FlagType::kPair:
      return check_pair(spec, text);
    case FlagType::kName:
      return check_name(text);
  }
  return fail(ErrorCode::kInternal, "has a type that is not checked");
}

Result<std::string> check_learner_value(const FlagSpec& spec, std::string_view text) {
  if (spec.type == FlagType::kText) {
    return text.empty() ? std::string() : check_value(spec, text);
  }
  if ((spec.verbs & kDataBuild) != 0) {  // Building the token cache checks the limits of these.
    FlagSpec unbounded = spec;
    unbounded.range = spec.type == FlagType::kBytesOr ? "[0,9e18]" : "";
    return check_value(unbounded, text);
  }
  if (spec.type != FlagType::kChoice) {  // Numbers may be written as in Python: "+1_000".
    std::string plain(text);
    std::erase_if(
        plain, [&](char c) { return c == ' ' || (c == '_' && spec.type != FlagType::kChoices); });
    plain.erase(0, plain.starts_with('+') ? 1 : 0);
    Result<std::string> checked = check_value(spec, plain);
    const bool fraction = spec.type == FlagType::kCount && plain.find('.') != std::string::npos;
    if (!checked && (fraction || plain.ends_with("nan") || plain.ends_with("inf"))) {
      checked.error().code = ErrorCode::kRange;
    }
    return checked;
  }
  Result<std::string> checked = check_value(spec, text);
  if (!checked && spec.name != "optimizer" && spec.name != "nf4-double") {
    checked.error().code = ErrorCode::kUsage;
  } else if (!checked && (text == "adafactor" || text == "lion")) {
    return fail(ErrorCode::kNotInBuild, "is not in this build", {},
                strf("use {}", or_list(split(spec.choices, '|'))));
  }
  return checked;
}

std::string FlagSpec::field() const {
  std::string out(name);
  std::ranges::replace(out, '-', '_');
  return out;
}

const Setting* FlagValues::find(FlagName name) const {
  const auto found = values_.find(name);
  return found == values_.end() ? nullptr : &found->second;
}

bool FlagValues::given(FlagName name) const {
  const Setting* setting = find(name);
  return setting != nullptr && (setting->origin == "argv" || setting->origin == "config");
}

std::string FlagValues::typed_name(FlagName name) const {
  const Setting* setting = find(name);
  return setting == nullptr || setting->typed.empty() ? std::string(name) : setting->typed;
}

std::string FlagValues::text(FlagName name, std::string_view fallback) const {
  const Setting* setting = find(name);
  return setting == nullptr ? std::string(fallback) : setting->text;
}

std::vector<std::string> FlagValues::list(FlagName name) const {
  const Setting* setting = find(name);
  return setting == nullptr ? std::vector<std::string>{} : split(setting->text, '\n');
}

std::int64_t FlagValues::integer(FlagName name, std::int64_t fallback) const {
  const Setting* setting = find(name);
  return setting == nullptr ? fallback : as_int(setting->text).value_or(fallback);
}

double FlagValues::number(FlagName name, double fallback) const {
  const Setting* setting = find(name);
  return setting == nullptr ? fallback : number_of(setting->text).value_or(fallback);
}

void FlagValues::set(FlagName name, Setting setting) {
  values_.insert_or_assign(std::string(name), std::move(setting));
}

void FlagValues::forget(FlagName name) {
  if (const auto found = values_.find(name); found != values_.end()) {
    values_.erase(found);
  }
}

}  // namespace yeto::config
