// SPDX-License-Identifier: Apache-2.0
// Any bytes as JSON text: taken and refused as another parser does, and what is taken keeps its
// meaning in both orders of names.
#include "yeto/base/fuzz_testing.h"
#include "yeto/base/json_impl.h"
#include "yeto/data/rows/json_tree.h"

namespace {

using namespace yeto;
using namespace yeto::data;

constexpr std::string_view kExamples[] = {
    R"({"b":[1,-2.50e+3,true,false,null],"a":{"\u00e9\n":"\ud83d\ude00 \"x\" \/"},"a":"y"})",
    R"(["0123456789abcdef\\",{"k":{}},[],""])",
    "{\"text\":\"\xe4\xbd\xa0\xe5\xa5\xbd \xf0\x9f\x98\x80\"}",
};

Bytes example(Rng& rng) { return fuzz::bytes_of(kExamples[rng.below(std::size(kExamples))]); }

// The other parser skips a byte-order mark, ends at a NUL, and refuses numbers that no double
// holds.
bool comparable(std::string_view text) {
  for (std::size_t i = 1; i < text.size(); ++i) {
    const bool digit = text[i - 1] >= '0' && text[i - 1] <= '9';
    if (digit && (text[i] == 'e' || text[i] == 'E')) {
      return false;
    }
  }
  return !text.starts_with("\xef\xbb\xbf") && text.find('\0') == std::string_view::npos &&
         text.size() < 300;
}

}  // namespace

extern "C" int LLVMFuzzerTestOneInput(const std::uint8_t* data, std::size_t size) {
  const std::string_view text = fuzz::text_of({data, size});
  JsonTree tree;
  const std::optional<JsonFault> fault = tree.parse(text);
  if (fault) {
    YETO_CHECK(fault->at <= text.size(), "a fault lies in the text");
    YETO_CHECK(fault->encoding || !comparable(text) || !Json::accept(text), "refused what is JSON");
    const std::string mended = repaired(text);
    const std::optional<JsonFault> left = tree.parse(mended);
    YETO_CHECK(!left || !left->encoding, "repaired text has an encoding");
    return 0;
  }
  std::string sorted;
  append_sorted(tree.root(), sorted);
  std::string written;
  append_as_written(tree.root(), written);
  if (comparable(text)) {
    const Json other = Json::parse(text, nullptr, false);
    YETO_CHECK(!other.is_discarded(), "took what is no JSON");
    YETO_CHECK(other == Json::parse(sorted) && other == Json::parse(written), "another meaning");
  }
  YETO_CHECK(!tree.parse(written), "cannot read what it wrote");
  std::string again;
  append_sorted(tree.root(), again);
  YETO_CHECK(again == sorted, "one meaning has two canonical forms");
  return 0;
}

YETO_FUZZ_EXAMPLES(example)
