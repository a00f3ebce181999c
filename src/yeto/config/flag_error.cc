// SPDX-License-Identifier: Apache-2.0
#include "yeto/config/flag_error.h"

#include <algorithm>

#include "yeto/base/format.h"
#include "yeto/base/words.h"

namespace yeto::config {
namespace {

// Carets stand under characters, not bytes: continuation bytes of UTF-8 take no column.
std::size_t columns(const std::string& text) {
  return static_cast<std::size_t>(std::count_if(text.begin(), text.end(), [](char c) {
    return (static_cast<unsigned char>(c) & 0xc0) != 0x80;
  }));
}

}  // namespace

std::string FlagError::text() const {
  const std::string at = place ? strf("{}:{}:{}: ", place->file, place->line, place->column) : "";
  std::string out = strf("error[{}]: {}{}\n", error_name(code), at, what);
  if (!flag.empty() && (!value.empty() || length > 0)) {
    out += strf("  {} {}\n", flag, value);
    if (length > 0) {
      const std::string before = value.substr(0, std::min(offset, value.size()));
      const std::string meant = offset < value.size() ? value.substr(offset, length) : " ";
      out += std::string(2 + flag.size() + 1 + columns(before), ' ') +
             std::string(std::max<std::size_t>(columns(meant), 1), '^') + "\n";
    }
  }
  if (!why.empty()) {
    const bool is_place = why_is_place && why.starts_with("at ");
    out += is_place ? strf("  where: {}\n", why.substr(3)) : strf("  why: {}\n", why);
  }
  for (const std::string& hint : hints) {
    for (const std::string& line : split(hint, '\n')) {
      out += strf("{}{}\n", hint.starts_with(line) ? "  hint: " : "        ", line);
    }
  }
  return out;
}

int exit_code_of(const std::vector<FlagError>& errors) {
  if (std::ranges::any_of(errors,
                          [](const auto& one) { return error_exit_code(one.code) == 64; })) {
    return 64;
  }
  return errors.empty() ? 0 : error_exit_code(errors.front().code);
}

FlagError flag_error_of(const Error& error) {
  FlagError out;
  out.code = error.code;
  out.what = error.what;
  out.why = error.where.empty() ? "" : "at " + error.where;
  out.why_is_place = !error.where.empty();
  if (!error.hint.empty()) {
    out.hints.push_back(error.hint);
  }
  return out;
}

}  // namespace yeto::config
