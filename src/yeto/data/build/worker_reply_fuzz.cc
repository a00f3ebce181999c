// SPDX-License-Identifier: Apache-2.0
// Any bytes as a text worker's answers: what is taken keeps the rules that the cache relies on.
#include "yeto/base/fuzz_testing.h"
#include "yeto/data/build/frames.h"
#include "yeto/data/build/greeting.h"

namespace {

using namespace yeto;

Bytes example(Rng& rng) {
  if (rng.below(4) == 0) {
    return fuzz::bytes_of(
        R"({"vocabulary":300,"tokenizer_sha256":"aa","template_sha256":null,"method":"tag",)"
        R"("stop_ids":[1],"begin_id":2,"versions":{"tokenizers":"1"},"renderer":1,)"
        R"("self_test":[{"name":"tools","ok":false,"text":"no"}]})");
  }
  Bytes out;
  ByteWriter writer(out);
  for (const std::uint32_t value : {1U, 0U}) {
    writer.number(value);
  }
  writer.number(std::uint8_t{0});
  for (const std::uint32_t value : {1U, 3U, 5U, 6U, 7U, 1U, 1U, 3U}) {
    writer.number(value);
  }
  writer.number(1.0F);
  writer.number(std::uint8_t{1});
  writer.number(0U);
  return out;
}

}  // namespace

YETO_FUZZ_EXAMPLES(example)

extern "C" int LLVMFuzzerTestOneInput(const std::uint8_t* data, std::size_t size) {
  const ByteView bytes(data, size);
  if (const auto rows = data::parse_rows_reply(bytes, 1)) {
    for (const data::WorkerSample& sample : rows->front().samples) {
      std::uint32_t last = 0;
      for (const data::WorkerSpan& span : sample.spans) {
        YETO_CHECK(span.begin >= last && span.begin < span.end && span.end <= sample.ids.size(),
                   "a span outside its tokens");
        last = span.end;
      }
    }
  }
  static_cast<void>(data::parse_decode_reply(bytes, 2));
  if (const auto greeting = data::parse_greeting(fuzz::text_of(bytes))) {
    YETO_CHECK(greeting->vocabulary > 0, "a tokenizer without tokens");
  }
  return 0;
}
