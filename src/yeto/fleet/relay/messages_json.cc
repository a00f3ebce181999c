// SPDX-License-Identifier: Apache-2.0
#include "yeto/base/bytes.h"
#include "yeto/base/json_impl.h"
#include "yeto/fleet/relay/messages.h"

namespace yeto::fleet {

YETO_JSON_FIELDS(FileEntry, name, bytes, sha256)
YETO_JSON_FIELDS(LinkRates, up_kbit, down_kbit, rtt_us)
YETO_JSON_FIELDS(LearnerOrder, start, stop, at_once)
YETO_JSON_FIELDS(RescueSpec, enabled, output, is_public, snapshots, restores, secrets)
// A head node may run another version of Yeto than the machine that downloads from it.
YETO_OPTIONAL_JSON_FIELDS(Beat, exit, unfit, master, finish, link, noticed, heartbeat,
                          unsaved_bytes, keeps_state, state_sent_to, backup_problem, restarts,
                          failure, learner_start, learner_exit)
YETO_OPTIONAL_JSON_FIELDS(Orders, drain, epoch, time, syncer_port, master, signpost, controller,
                          collects_state, backup_every_s, limit_s, syncer_host, secrets_id, learner,
                          shares_port)
YETO_OPTIONAL_JSON_FIELDS(BucketSpec, versions, result, versions_kept, delivery, is_public,
                          may_replace, first_losses)
YETO_OPTIONAL_JSON_FIELDS(NodeSpec, seat, rank, ranks, slot, version, extras, flags, env, secrets,
                          inputs, orphan_s, stays, island, cuts, rescue, bucket, recover_s,
                          max_restarts, adjustments, has_fast_paths, uploads_versions)
YETO_JSON_FIELDS(Request, method, name, offset, last, beat)
YETO_JSON_FIELDS(Reply, spec, orders, files, size)
YETO_JSON_FIELDS(Ticket, relay, run_id, ca, certificate, private_key)

namespace {

constexpr std::size_t kRequestLineMax = 16384;
constexpr std::string_view kTicketMark = "yeto1.";

ErrorCode code_of(const std::string& name) {
  for (const ErrorCode code : {ErrorCode::kTicket, ErrorCode::kRefused, ErrorCode::kNotFound,
                               ErrorCode::kIo, ErrorCode::kDamaged}) {
    if (name == error_name(code)) {
      return code;
    }
  }
  return ErrorCode::kProtocol;
}

template <class Message>
Result<Message> decode(std::string_view message) {
  const std::size_t end = std::min(message.find('\n'), message.size());
  try {
    const Json json = parse_json(message.substr(0, end));
    if (json.contains("error")) {
      return fail(code_of(json.value("error", "")), json.value("what", ""), "the relay",
                  json.value("hint", ""));
    }
    auto out = json.get<Message>();
    out.bytes = message.substr(std::min(end + 1, message.size()));
    return out;
  } catch (const Json::exception&) {
    return fail(ErrorCode::kProtocol, "invalid relay message", "",
                "use the same version of yeto on all machines");
  }
}

}  // namespace

std::string encode(const Request& request) { return json_line(request) + request.bytes; }

std::string encode(const Result<Reply>& reply) {
  return reply ? json_line(*reply) + reply->bytes
               : json_line({{"error", error_name(reply.error().code)},
                            {"what", reply.error().what},
                            {"hint", reply.error().hint}});
}

std::string encode(const Ticket& ticket) {
  return std::string(kTicketMark) + hex(as_bytes_view(json_line(ticket)));
}

Result<Request> decode_request(std::string_view message) {
  // Any peer may send one, and a tree takes many times the memory of its text.
  return decode<Request>(message.find('\n') <= kRequestLineMax ? message : "");
}
Result<Reply> decode_reply(std::string_view message) { return decode<Reply>(message); }

Result<Ticket> decode_ticket(std::string_view text) {
  text = text.substr(0, text.find_last_not_of(" \r\n") + 1);
  const auto bytes = from_hex(text.starts_with(kTicketMark) ? text.substr(kTicketMark.size()) : "");
  try {
    const std::string json =
        bytes ? std::string(reinterpret_cast<const char*>(bytes->data()), bytes->size()) : "";
    return parse_json(json).get<Ticket>();
  } catch (const Json::exception&) {
    return fail(ErrorCode::kTicket, "the ticket is invalid or incomplete", "",
                "create one with yeto join RUN --issue > FILE, and use it with yeto join @FILE");
  }
}

std::string link_line(int seat, const std::string& from, const std::string& to, LinkRates link) {
  const auto thousands = [](std::int64_t value) { return static_cast<double>(value) / 1000; };
  return json_line({{"seat", seat},
                    {"from", from},
                    {"to", to},
                    {"up_mbit", thousands(link.up_kbit)},
                    {"down_mbit", thousands(link.down_kbit)},
                    {"rtt_ms", thousands(link.rtt_us)}});
}

std::string endpoint_json(const std::string& run_id, const std::string& host, int port) {
  return json_line({{"schema", "yeto.endpoint/1"},
                    {"host", host},
                    {"port", port},
                    {"run_id", run_id},
                    {"term", 0},
                    {"pid", 0}});
}

int endpoint_port(std::string_view json) {
  try {
    return parse_json(json).value("port", 0);
  } catch (const Json::exception&) {
    return 0;
  }
}

}  // namespace yeto::fleet
