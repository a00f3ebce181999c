// SPDX-License-Identifier: Apache-2.0
// What is said at the relay, and tickets: docs/internals/relay.md. Pure, thread-safe.
#pragma once

#include <cstdint>
#include <string>
#include <vector>

#include "yeto/base/result.h"
#include "yeto/config/versions.h"
#include "yeto/fleet/run/recovery.h"
#include "yeto/fleet/spec/island_spec.h"

namespace yeto::fleet {

inline constexpr std::size_t kChunkBytes = std::size_t{4} << 20;  // of a file in one message
inline constexpr std::size_t kMessageBytesMax = 4 * kChunkBytes;
// Of the inputs in one reply to spec or get-many. A data set can have millions of images.
inline constexpr std::size_t kInputsPerMessage = 10'000;

struct FileEntry {
  std::string name;  // below the run's folder
  std::uint64_t bytes = 0;
  std::string sha256 = {};  // hex; empty for files that still change
};

// Between a node and the relay, over one connection.
struct LinkRates {
  std::int64_t up_kbit = 0, down_kbit = 0, rtt_us = 0;  // 0: not measured
};

struct Beat {
  int exit = -1;            // of the node's work, once it has ended
  std::string unfit = {};   // what preflight has found
  std::string master = {};  // of rank 0: HOST:PORT, where the island's processes meet
  bool finish = false;      // its learner asks for the end of the run
  LinkRates link = {};
  bool noticed = false;        // its machine is about to be taken away
  std::int64_t heartbeat = 0;  // the heartbeat_stamp() of an island with HeartbeatSource::kFile
  std::uint64_t unsaved_bytes = 0;  // of cuts that the relay does not have yet
  // It can keep a backup, and follows Orders::collects_state.
  bool keeps_state = false;
  std::uint64_t state_sent_to = 0;  // The Orders::controller that has all of its state.
  std::string backup_problem = {};  // Why its backups keep failing.
  // A machine of `yeto join` restarts its learner by itself.
  int restarts = 0;
  std::string failure = {};  // Why that learner, or the node, last ended.
  // On other machines, the controller decides.
  int learner_start = 0;  // As in LearnerOrder.
  int learner_exit = -1;  // That learner has failed, and the node waits for orders.
};

struct Orders {
  bool drain = false;
  std::uint64_t epoch = 0;  // of the controller
  double time = 0;          // its wall clock, seconds
  int syncer_port = 0;      // 0: not known yet
  std::string master = {};
  std::string signpost = {};     // a URL that gives the address of any later relay
  std::uint64_t controller = 0;  // A random number, which each start of a controller changes.
  bool collects_state = false;   // It replaces a lost head, and its syncer waits for the uploads.
  double backup_every_s = 0;     // 0: this node keeps no backup of the checkpoint.
  double limit_s = -1;  // Until --max-hours or --max-cost is reached; negative without them.
  std::string syncer_host = {};  // Empty: the relay's.
  std::uint64_t secrets_id = 0;  // A random number, which changes with the secrets in the spec.
  LearnerOrder learner = {};
  bool shares_port = false;  // The learner reaches the syncer at the relay's address.
};

// What node 0 saves when it has lost the controller.
struct RescueSpec {
  bool enabled = false;
  std::string output = {};  // A remote --output. Empty: the node's own disk.
  bool is_public = false;   // --hf-public
  bool snapshots = false;   // The island's own snapshots are state of the run.
  bool restores = false;    // The relay has a lone island's rescued snapshot to resume from.
  std::vector<std::string> secrets = {};  // Of `output`. The island's program does not get them.
};

// Where a lone island's node 0 uploads what it would otherwise send to the relay.
struct BucketSpec {
  std::string versions = {};  // Empty: the run does not work this way.
  std::string result = {};
  std::uint64_t versions_kept = 0;
  config::DeliveryRule delivery = config::DeliveryRule::kLast;
  bool is_public = false;         // --hf-public
  bool may_replace = false;       // --hf-replace
  std::string first_losses = {};  // The run's first training losses, with commas between them.
};

struct NodeSpec {
  int seat = 0;
  int rank = 0;
  int ranks = 1;  // processes on this node
  std::string slot = {};
  std::string version = {};
  std::string extras = {};                // of the wheel that the learner needs: "train,data"
  std::vector<std::string> flags = {};    // of the learner, in the node's copy of the run folder
  std::vector<std::string> env = {};      // NAME=VALUE
  std::vector<std::string> secrets = {};  // the same, but never shown
  std::vector<FileEntry> inputs = {};
  double orphan_s = 3600;
  bool stays = false;  // after its learner, for as long as it has its seat
  IslandSpec island = {};
  bool cuts = false;  // Node 0 fetches the island's newest cut, and uploads later ones.
  RescueSpec rescue = {};
  BucketSpec bucket = {};
  std::vector<std::string> adjustments = {};  // Adjustments::variables()
  // For a machine of `yeto join`.
  double recover_s = 1200;  // How long it waits for the relay.
  int max_restarts = 0;     // Of its learner, per hour.
  bool has_fast_paths = false;
  bool uploads_versions = false;  // The run has no islands of its own.
};

struct Request {
  std::string method;
  std::string name = {};  // a file; for spec the slot that the machine could be
  std::uint64_t offset = 0;
  bool last = false;   // with these bytes the file is whole
  Beat beat = Beat();  // with braces g++ 12 takes its texts for uninitialised
  std::string bytes = {};
};

struct Reply {
  NodeSpec spec = {};
  Orders orders = {};
  std::vector<FileEntry> files = {};
  std::uint64_t size = 0;  // of a file that is put, so far
  std::string bytes = {};
};

// Lets one machine enrol, once. It is a secret until then.
struct Ticket {
  std::string relay;  // HOST:PORT
  std::string run_id;
  std::string ca, certificate, private_key;  // PEM
};

std::string encode(const Request& request);
std::string encode(const Result<Reply>& reply);
std::string encode(const Ticket& ticket);  // one word
// kProtocol; a reply that is an error gives that.
Result<Request> decode_request(std::string_view message);
Result<Reply> decode_reply(std::string_view message);
Result<Ticket> decode_ticket(std::string_view text);  // kTicket

// Whether a call has failed without an answer of the relay.
inline bool is_connection_error(const Error& error) {
  return error.code == ErrorCode::kClosed || error.code == ErrorCode::kUnreachable ||
         error.code == ErrorCode::kTimeout;
}

// A line of links.jsonl. Places are as Slot::place says them.
std::string link_line(int seat, const std::string& from, const std::string& to, LinkRates link);

// endpoint.json as a learner reads it, and the port in one; 0 if there is none.
std::string endpoint_json(const std::string& run_id, const std::string& host, int port);
int endpoint_port(std::string_view json);

}  // namespace yeto::fleet
