// SPDX-License-Identifier: Apache-2.0
#include "yeto/fleet/node/secrets.h"

#include <algorithm>
#include <cctype>

#include "yeto/fleet/catalogue/words.h"

namespace yeto::fleet {
namespace {

constexpr std::size_t kValueMin = 8;  // shorter ones stand in every text
constexpr std::size_t kTokenMin = 16;

bool is_alnum(char c) { return std::isalnum(static_cast<unsigned char>(c)) != 0; }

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
      const auto end = std::find_if_not(begin, text.end(), is_alnum);
      if (static_cast<std::size_t>(end - begin) >= kTokenMin &&
          (at == 0 || !is_alnum(text[at - 1]))) {
        std::fill(begin, end, '*');
      }
    }
  }
}

bool looks_secret(const std::string& variable) {
  for (const std::string& word : split(plain_name(variable.substr(0, variable.find('='))), '-')) {
    if (word == "token" || word == "secret" || word == "password" || word == "key") {
      return true;
    }
  }
  std::string masked = variable;
  mask_secrets(masked, {});
  const std::vector<std::string> url = split(variable, '/');
  return masked != variable ||
         (url.size() > 2 && url[1].empty() && url[2].find('@') != std::string::npos);
}

}  // namespace yeto::fleet
