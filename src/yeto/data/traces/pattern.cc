// SPDX-License-Identifier: Apache-2.0
#include "yeto/data/traces/pattern.h"

#define PCRE2_CODE_UNIT_WIDTH 8
#include <pcre2.h>

#include "yeto/base/format.h"

namespace yeto::data {
namespace {

constexpr std::uint32_t kGroups = 2;  // the match and its first group

const std::uint8_t* subject_of(std::string_view text) {
  return reinterpret_cast<const std::uint8_t*>(text.data());
}

}  // namespace

MatchSpace::MatchSpace()
    : data_(::pcre2_match_data_create_8(kGroups, nullptr),
            [](void* data) { ::pcre2_match_data_free_8(static_cast<pcre2_match_data_8*>(data)); }) {
  YETO_CHECK(data_ != nullptr, "PCRE2 has no memory");
}

Result<Pattern> Pattern::compile(std::string_view text, At at) {
  int problem = 0;
  std::size_t where = 0;
  // PCRE2 looks ahead for what a match must hold; that takes longer than a try at one place.
  const std::uint32_t here = PCRE2_ANCHORED | PCRE2_NO_START_OPTIMIZE;
  pcre2_code_8* const code = ::pcre2_compile_8(
      subject_of(text), text.size(), at == At::kHere ? here : 0, &problem, &where, nullptr);
  if (code == nullptr) {
    char words[256] = "";
    ::pcre2_get_error_message_8(problem, reinterpret_cast<std::uint8_t*>(words), sizeof words);
    return fail(ErrorCode::kConfig,
                strf("the pattern {} is not a valid regular expression: {}", text, words),
                strf("character {}", where + 1));
  }
  // Without machine code it is slower, not wrong.
  ::pcre2_jit_compile_8(code, PCRE2_JIT_COMPLETE);
  Pattern out;
  out.code_ = std::shared_ptr<void>(
      code, [](void* data) { ::pcre2_code_free_8(static_cast<pcre2_code_8*>(data)); });
  return out;
}

std::optional<Match> Pattern::find(std::string_view text, std::size_t from,
                                   MatchSpace& space) const {
  const auto* const code = static_cast<const pcre2_code_8*>(code_.get());
  auto* const data = static_cast<pcre2_match_data_8*>(space.data_.get());
  int found = ::pcre2_match_8(code, subject_of(text), text.size(), from, 0, data, nullptr);
  if (found == PCRE2_ERROR_JIT_STACKLIMIT) {
    found = ::pcre2_match_8(code, subject_of(text), text.size(), from, PCRE2_NO_JIT, data, nullptr);
  }
  if (found < 0) {
    space.gave_up_ = space.gave_up_ || found != PCRE2_ERROR_NOMATCH;
    return std::nullopt;
  }
  const std::size_t* const ends = ::pcre2_get_ovector_pointer_8(data);
  const bool grouped = found != 1 && ends[2] != PCRE2_UNSET;
  return grouped ? Match{ends[2], ends[3]} : Match{ends[0], ends[1]};
}

}  // namespace yeto::data
