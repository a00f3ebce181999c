// SPDX-License-Identifier: Apache-2.0
#include "yeto/data/traces/stand_ins.h"

#include <algorithm>

namespace yeto::data {
namespace {

constexpr std::string_view kKeyAlphabet =
    "0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz";
constexpr std::string_view kKeyDigits = kKeyAlphabet.substr(0, 10);
constexpr std::string_view kKeyCapitals = kKeyAlphabet.substr(0, 36);  // with the digits
constexpr std::string_view kKeySmallLetters = kKeyAlphabet.substr(36);

constexpr std::string_view kFirstNames[] = {
    "ada",   "amir",  "anna",  "arjun", "ben",  "carla", "chen", "dana",  "diego", "elena",
    "emil",  "farah", "felix", "greta", "hana", "hugo",  "ines", "ivan",  "jonas", "julia",
    "kenji", "kofi",  "lars",  "leila", "luca", "maya",  "mei",  "nadia", "noah",  "olga",
    "omar",  "pablo", "petra", "ravi",  "rosa", "sara",  "sven", "tariq", "tomas", "yuki"};
// Reserved for examples (RFC 2606), so that no stand-in is somebody's address.
constexpr std::string_view kExampleDomains[] = {"@example.com", "@example.net", "@example.org"};

}  // namespace

std::string StandIns::make(std::string_view kind, std::string_view value, std::string_view prefix) {
  std::string made = draw(kind, value, prefix);
  while (made == value || used_.contains(made)) {  // it grows, so that they never run out
    made.insert(std::min(made.find('@'), made.size()), characters(kKeyDigits, 1));
  }
  used_.insert(made);
  return made;
}

// One draw in each statement: the order of the operands of + depends on the compiler.
std::string StandIns::draw(std::string_view kind, std::string_view value, std::string_view prefix) {
  if (kind == "user") {
    return name();
  }
  if (kind == "email") {
    const std::string local = name();
    return local + std::string(kExampleDomains[rng_.below(std::size(kExampleDomains))]);
  }
  if (kind == "private-key") {
    return private_key(value);
  }
  if (kind == "jwt") {
    std::string token = "eyJ" + characters(kKeyAlphabet, 17);
    token += ".eyJ" + characters(kKeyAlphabet, 29);
    return token + "." + characters(kKeyAlphabet, 43);
  }
  if (kind == "api-key") {
    const bool aws = prefix == "AKIA" || prefix == "ASIA";
    return std::string(prefix) +
           (aws ? characters(kKeyCapitals, 16) : characters(kKeyAlphabet, 36));
  }
  if (kind == "cookie") {
    return "session=" + characters(kKeyAlphabet, 24);
  }
  if (value.find_first_not_of(kKeyDigits) == std::string_view::npos) {
    return std::to_string(100'000 + rng_.below(900'000));
  }
  if (kind == "custom") {
    std::string made = word();
    if (value.front() >= 'A' && value.front() <= 'Z') {
      made.front() = static_cast<char>(made.front() - 'a' + 'A');
    }
    return made;
  }
  // A letter comes first, because a name in source code may have been taken for a secret.
  const std::string first = characters(kKeySmallLetters, 1);
  return first + characters(kKeyAlphabet, kind == "env" || kind.ends_with("password") ? 11 : 31);
}

std::string StandIns::characters(std::string_view alphabet, std::size_t count) {
  std::string out;
  while (out.size() < count) {
    out += alphabet[rng_.below(alphabet.size())];
  }
  return out;
}

std::string StandIns::name() {
  const std::string first(kFirstNames[rng_.below(std::size(kFirstNames))]);
  const std::size_t initials = rng_.below(2);
  return first + characters(kKeySmallLetters, initials);
}

std::string StandIns::word() {
  std::string out;
  for (int syllable = 0; syllable < 3; ++syllable) {
    out += characters("bdfgklmnprstvz", 1);
    out += characters("aeiou", 1);
  }
  return out + characters("lnrsx", 1);
}

std::string StandIns::private_key(std::string_view value) {
  constexpr std::string_view kBegin = "-----BEGIN ";
  const std::size_t label_end = value.find("-----", kBegin.size());
  const std::string label(value.substr(kBegin.size(), label_end - kBegin.size()));
  // A line end has more backslashes in a string within a string.
  std::string line_end = " ";
  if (const std::size_t at = value.find("\\n"); at != std::string_view::npos) {
    const std::size_t begin = value.find_last_not_of('\\', at) + 1;
    line_end = value.substr(begin, at + 2 - begin);
  }
  return std::string(kBegin) + label + "-----" + line_end + characters(kKeyAlphabet, 64) +
         line_end + "-----END " + label + "-----";
}

}  // namespace yeto::data
