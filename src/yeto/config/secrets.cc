// SPDX-License-Identifier: Apache-2.0
#include "yeto/config/secrets.h"

#include <algorithm>
#include <cctype>
#include <set>

#include "yeto/base/words.h"

namespace yeto::config {
namespace {

constexpr std::size_t kValueMin = 8;  // shorter ones stand in every text
constexpr std::size_t kTokenMin = 16;

bool is_letter_or_digit(char c) { return std::isalnum(static_cast<unsigned char>(c)) != 0; }

bool has_word_of_secrets(const std::string& name) {
  static const std::set<std::string> words = {"token",    "secret",      "secrets",
                                              "password", "credentials", "key"};
  return std::ranges::any_of(split(plain_name(name), '-'),
                             [](const std::string& word) { return words.contains(word); });
}

}  // namespace

void mask_secrets(std::string& text, std::span<const std::string> secrets) {
  for (const std::string& secret : secrets) {
    const std::string value = secret.substr(secret.find('=') + 1);
    for (std::size_t at = text.find(value); at != text.npos && value.size() >= kValueMin;
         at = text.find(value, at + value.size())) {
      text.replace(at, value.size(), value.size(), '*');
    }
  }
  for (const std::string_view mark : {"hf_", "AKIA", "ASIA", "ghp_", "sk-", "yeto1."}) {
    for (std::size_t at = text.find(mark); at != text.npos; at = text.find(mark, at + 1)) {
      const auto begin = text.begin() + static_cast<std::ptrdiff_t>(at + mark.size());
      const auto end = std::find_if_not(begin, text.end(), is_letter_or_digit);
      if (static_cast<std::size_t>(end - begin) >= kTokenMin &&
          (at == 0 || !is_letter_or_digit(text[at - 1]))) {
        std::fill(begin, end, '*');
      }
    }
  }
}

bool looks_secret(const std::string& variable) {
  const bool names_a_file = variable.starts_with("GOOGLE_APPLICATION_CREDENTIALS=/");
  if (!names_a_file && has_word_of_secrets(variable.substr(0, variable.find('=')))) {
    return true;
  }
  std::string masked = variable;
  mask_secrets(masked, {});
  const std::vector<std::string> url = split(variable, '/');
  return masked != variable ||
         (url.size() > 2 && url[1].empty() && url[2].find('@') != std::string::npos);
}

bool looks_like_key_file(const std::string& name) {
  std::string words = plain_name(name);
  std::ranges::replace(words, '.', '-');
  return has_word_of_secrets(words) || words.find("service-account") != std::string::npos;
}

}  // namespace yeto::config
