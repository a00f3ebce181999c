// SPDX-License-Identifier: Apache-2.0
// Two texts around a "|". Editing the first gives the value of the second, and no text crashes.
#include "yeto/adapter/json_edit.h"
#include "yeto/base/fuzz_testing.h"
#include "yeto/base/json_impl.h"
#include "yeto/base/non_finite_json.h"

namespace {

yeto::Bytes example(yeto::Rng& /*rng*/) {
  return yeto::fuzz::bytes_of(
      "{\n "
      R"("a": {"b": [1, "}\""], "c": 1e30}, "d": null}|{"a": {"b": 2}, "e": [{}], "d": 1, "d": 2})");
}

}  // namespace

YETO_FUZZ_EXAMPLES(example)

extern "C" int LLVMFuzzerTestOneInput(const std::uint8_t* data, std::size_t size) {
  using namespace yeto;
  const std::string_view text = fuzz::text_of({data, size});
  const std::string_view original = text.substr(0, text.find('|'));
  const std::string_view wanted = text.substr(text.find('|') + 1);
  const std::string edited = adapter::edit_json(original, wanted);
  if (const Json value = try_parse_json(wanted); !value.is_discarded()) {
    YETO_CHECK(try_parse_json(edited) == value, "the edited text has another value");
    YETO_CHECK(adapter::edit_json(edited, wanted) == edited, "an unchanged value changed bytes");
  }
  YETO_CHECK(text.find("float") != std::string_view::npos ||
                 unquote_non_finite(quote_non_finite(text)) == text,
             "quoting NaN and Infinity cannot be undone");
  const std::string set = adapter::with_member(std::string(original), "a", "7");
  const std::string_view found = adapter::member_text(set, "a");
  if (try_parse_json(original).is_object()) {
    YETO_CHECK(try_parse_json(set).is_object() && found == "7", "the member was not set");
  }
  return 0;
}
