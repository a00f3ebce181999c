// SPDX-License-Identifier: Apache-2.0
// Any bytes as a request, a reply and a ticket: what is understood is understood again once
// written.
#include "yeto/base/fuzz_testing.h"
#include "yeto/fleet/relay/messages.h"
#include "yeto/store/snapshots.h"

namespace {

using namespace yeto;
using namespace yeto::fleet;

Bytes example(Rng& rng) {
  const std::string examples[] = {
      encode(Request{.method = "put", .name = "log", .bytes = "a\nb"}),
      encode(Reply{.files = {{"inputs/a", 3, "00"}}}),
      encode(fail(ErrorCode::kTicket, "used")),
      encode(Ticket{"a:1", "r", "c", "c", "k"}),
      endpoint_json("r", "h", 1),
      R"({"schema":"yeto.snapshot/1","step":1,"tokens":1,"files":{"a":{"bytes":1,"sha256":""}}})"};
  return fuzz::bytes_of(examples[rng.below(std::size(examples))]);
}

}  // namespace

YETO_FUZZ_EXAMPLES(example)

extern "C" int LLVMFuzzerTestOneInput(const std::uint8_t* data, std::size_t size) {
  const std::string_view text = fuzz::text_of({data, size});
  if (const auto request = decode_request(text)) {
    YETO_CHECK(decode_request(encode(*request)).value().bytes == request->bytes, "other bytes");
  }
  if (const auto reply = decode_reply(text)) {
    YETO_CHECK(decode_reply(encode(reply)).value().bytes == reply->bytes, "other bytes");
  }
  if (const auto ticket = decode_ticket(text)) {
    YETO_CHECK(decode_ticket(encode(*ticket)).value().ca == ticket->ca, "another CA");
  }
  const store::Snapshot cut = store::parse_snapshot(std::string(text)).value_or(store::Snapshot{});
  for (const store::Snapshot::File& file : cut.files) {
    YETO_CHECK(file.name.find('/') == file.name.npos && file.bytes <= cut.bytes, "a file outside");
  }
  endpoint_port(text);
  return 0;
}
