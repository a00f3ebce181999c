// SPDX-License-Identifier: Apache-2.0
// Any bytes as a --data word, and as a pattern with a path: refused in words, or the same when the
// word is written again from its parts.
#include "yeto/base/format.h"
#include "yeto/base/fuzz_testing.h"
#include "yeto/data/rows/glob.h"
#include "yeto/data/rows/recipe.h"
#include "yeto/data/rows/remote.h"

namespace {

using namespace yeto;
using namespace yeto::data;

constexpr std::string_view kExamples[] = {
    "rows.jsonl#weight=0.3,format=openai,split=train,rows=5000",
    "a/b#slice=-20%:5,files=x/*,prompt={{%0A{a.0},prompt={b},format=alpaca-text",
    "hub:org/name@main#config=a,repeat=2",
    "d/**/[a-c]*.jsonl.zst d/x/y/b1.jsonl.zst",
    "a%23b/*?*?* a#b/cccccccccc",
};

Bytes example(Rng& rng) { return fuzz::bytes_of(kExamples[rng.below(std::size(kExamples))]); }

std::string with_escapes(std::string text) {
  for (std::size_t at = text.find('#'); at != std::string::npos; at = text.find('#', at + 1)) {
    text.replace(at, 1, "%23");
  }
  return text;
}

std::string written_again(const SourceWord& word) {
  std::string options = strf("format={},repeat={}", format_name(word.format), word.repeat);
  options += word.weight ? strf(",weight={}", *word.weight) : "";
  options += word.rows ? strf(",rows={}", *word.rows) : "";
  options += word.split ? ",split=" + with_escapes(*word.split) : "";
  options += word.config ? ",config=" + with_escapes(*word.config) : "";
  return with_escapes(word.place) + "#" + options;
}

}  // namespace

extern "C" int LLVMFuzzerTestOneInput(const std::uint8_t* data, std::size_t size) {
  const std::string_view text = fuzz::text_of({data, size});
  const std::size_t blank = std::min(text.find(' '), text.size());
  const std::string_view path = text.substr(std::min(blank + 1, text.size()));
  matches_glob(text.substr(0, blank), path);
  YETO_CHECK(has_glob(path) || path.starts_with('.') || path.find("/.") != std::string_view::npos ||
                 matches_glob(path, path),
             "a path without a pattern matches itself");
  const Result<SourceWord> word = parse_source(text);
  if (!word) {
    YETO_CHECK(!word.error().what.empty(), "a refusal says what is wrong");
    return 0;
  }
  is_hub_id(word->place);
  const Result<SourceWord> again = parse_source(written_again(*word));
  YETO_CHECK(again && again->place == word->place && again->weight == word->weight &&
                 again->format == word->format && again->rows == word->rows &&
                 again->repeat == word->repeat && again->split == word->split &&
                 again->config == word->config,
             "written again, it is another word");
  return 0;
}

YETO_FUZZ_EXAMPLES(example)
