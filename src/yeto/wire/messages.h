// SPDX-License-Identifier: Apache-2.0
// Every message of the protocol, declared once as a list of fields. Encoder, decoder, size bound,
// printer and fuzz generator (codec.h) all walk `fields`. Format page: docs/internals/protocol.md.
// A decoder ignores extra trailing bytes (a newer minor) and refuses missing ones.
// Optional fields come last, each after the `kTag` of its type.
#pragma once

#include <array>
#include <cstdint>
#include <optional>
#include <string>
#include <variant>
#include <vector>

#include "yeto/base/bytes.h"
#include "yeto/tensor/layout.h"

namespace yeto::wire {

inline constexpr std::uint8_t kMajor = 1;
inline constexpr std::uint16_t kMinor = 3;  // A syncer refuses learners with a lower one.
inline constexpr std::uint32_t kNoSeat = 0xffffffff;
// PULL of this fragment, round 0 asks for the layout (transfer LAYOUT).
inline constexpr std::uint32_t kLayoutFragment = 0xffffffff;
inline constexpr std::uint32_t kMaxChunkBytes = 4U << 20;
inline constexpr std::uint32_t kDefaultChunkBytes = 1U << 20;
// What a peer may send before it is admitted.
inline constexpr std::uint32_t kMaxUnadmittedBytes = 16U << 10;
// An island that pushes gradients has this name in its contract.
inline constexpr const char* kGradientContract = "yeto.gradients";
inline constexpr std::uint64_t kMaxBatch = 1U << 20;
// An island with its own optimizer (--exchange none) has this name too. The run does not keep it.
inline constexpr const char* kLocalOptimizerContract = "yeto.local_optimizer";
inline constexpr std::size_t kMaxRowSpans = 1U << 17;
inline constexpr std::size_t kMaxNoteBytes = 4096;

enum class Type : std::uint8_t {
  kChallenge = 1,
  kHello = 2,
  kWelcome = 3,
  kRefused = 4,
  kAttach = 5,
  kAttached = 6,
  kPull = 7,
  kCancel = 8,
  kVerdict = 9,
  kHeartbeat = 10,
  kLeave = 11,
  kFinish = 12,
  kLimit = 13,
  kFinal = 14,
  kFinalAck = 15,
  kGoodbye = 16,
  kOffer = 17,
  kHave = 18,
  kDone = 19,
  kData = 20,
  kMetric = 21,
  kChunk = 22,
  kRecipe = 23,
  kStored = 24,
  kFetch = 25,
  kNote = 26
};

enum class Role : std::uint8_t { kLearner = 0, kController = 1, kObserver = 2 };
enum class Phase : std::uint8_t {
  kLoad = 0,
  kTrain = 1,
  kEval = 2,
  kSnapshot = 3,
  kPaused = 4,
  // For samples or other islands. Rounds count on the learner, and it has no stall limit.
  kWait = 5,
};
using yeto::CodecId;
enum class TransferKind : std::uint8_t {
  kLayout = 0,
  kInit = 1,
  kPush = 2,
  kBroadcast = 3,
  kFinal = 4,
  kState = 5
};
enum class Outcome : std::uint8_t { kMerged = 0, kCarried = 1, kDropped = 2 };
enum class LeaveReason : std::uint8_t { kDone = 0, kPreempted = 1, kError = 2 };
enum class FinishMode : std::uint8_t { kFinish = 0, kNow = 1 };
enum class DataAction : std::uint8_t { kRequest = 0, kGrant = 1, kComplete = 2, kReturn = 3 };
enum class ScheduleKind : std::uint8_t { kCosine = 0, kLinear = 1, kConstant = 2, kWsd = 3 };
enum class RefuseCode : std::uint16_t {
  kProtocol = 1,
  kRun = 2,
  kProof = 3,
  kSeat = 4,
  kLayout = 5,
  kContract = 6,
  kBusySeat = 7,
  kEnded = 8,
  kFull = 9
};

using Nonce = std::array<std::uint8_t, 32>;
using Proof = std::array<std::uint8_t, 32>;
using SessionToken = std::array<std::uint8_t, 16>;  // all zero: none
using Digest16 = std::array<std::uint8_t, 16>;
using Digest32 = std::array<std::uint8_t, 32>;

// Bound of a text, list or byte field.
struct Max {
  std::size_t count;
};

struct ContractPair {
  std::string name;
  std::array<std::uint8_t, 8> hash{};
  template <class S, class F>
  static void fields(S& s, F&& f) {
    f("name", s.name, Max{64});
    f("hash", s.hash);
  }
  bool operator==(const ContractPair&) const = default;
};

// A version of a fragment together with the term it was committed in.
struct Held {
  std::uint64_t term = 0;  // 0: nothing held
  std::uint64_t version = 0;
  template <class S, class F>
  static void fields(S& s, F&& f) {
    f("term", s.term);
    f("version", s.version);
  }
  bool operator==(const Held&) const = default;
};

// S→L, first frame on every accepted connection.
struct Challenge {
  static constexpr Type kType = Type::kChallenge;
  Nonce nonce{};
  std::uint64_t term = 0;
  std::uint16_t minor = kMinor;
  template <class S, class F>
  static void fields(S& s, F&& f) {
    f("nonce", s.nonce);
    f("term", s.term);
    f("minor", s.minor);
  }
  bool operator==(const Challenge&) const = default;
};

// Decides who sends the initial weights, and who gets those and the final ones.
struct Profile {
  static constexpr std::uint32_t kTag = 0x464f5250;  // "PROF"
  std::uint64_t uplink_kbit = 0;                     // As measured; 0: unknown.
  std::uint8_t is_guest = 0;                         // It has come with `yeto join`.
  std::uint8_t has_initial_weights = 0;              // Its tensors are as they were loaded.
  std::uint8_t may_skip_final = 0;  // It needs the final weights only if nobody else takes them.
  template <class S, class F>
  static void fields(S& s, F&& f) {
    f("uplink_kbit", s.uplink_kbit);
    f("is_guest", s.is_guest);
    f("has_initial_weights", s.has_initial_weights);
    f("may_skip_final", s.may_skip_final);
  }
  bool operator==(const Profile&) const = default;
};

// An optional field that is only its tag.
template <std::uint32_t kMarkerTag>
struct Marker {
  static constexpr std::uint32_t kTag = kMarkerTag;
  template <class S, class F>
  static void fields(S&, F&&) {}
  bool operator==(const Marker&) const = default;
};
using Patch = Marker<0x48435450>;  // "PTCH"
using Skip = Marker<0x50494b53>;   // "SKIP"

// L→S. `proof` is HMAC-SHA256(seat key, nonce ‖ encoding of this message with a zero proof).
struct Hello {
  static constexpr Type kType = Type::kHello;
  std::uint16_t minor = kMinor;
  std::string run_id;
  Role role = Role::kLearner;
  std::uint32_t seat = kNoSeat;
  std::uint64_t incarnation = 0;
  SessionToken session{};  // of the session to resume
  Proof proof{};
  Digest32 layout{};
  std::uint64_t values = 0;  // of the whole layout; decides the automatic codec
  std::vector<ContractPair> contract;
  std::vector<Held> held;  // one per fragment, or empty
  std::uint64_t tokens = 0;
  std::uint64_t local_step = 0;
  std::uint16_t streams = 0;
  std::string device;
  std::optional<Profile> profile = {};
  template <class S, class F>
  static void fields(S& s, F&& f) {
    f("minor", s.minor);
    f("run_id", s.run_id, Max{64});
    f("role", s.role);
    f("seat", s.seat);
    f("incarnation", s.incarnation);
    f("session", s.session);
    f("proof", s.proof);
    f("layout", s.layout);
    f("values", s.values);
    f("contract", s.contract, Max{64});
    f("held", s.held, Max{kMaxFragments});
    f("tokens", s.tokens);
    f("local_step", s.local_step);
    f("streams", s.streams);
    f("device", s.device, Max{256});
    f("profile", s.profile);
  }
  bool operator==(const Hello&) const = default;
};

struct Settings {
  std::uint32_t sync_interval_steps = 24;  // H
  double merge_alpha = 0.0;                // α
  std::uint8_t delta_blended = 0;          // 0 raw, 1 blended
  std::uint8_t lockstep = 0;
  std::uint32_t max_lag = 2;
  std::uint64_t total_steps = 0;  // 0: no such limit
  std::uint8_t data_leases = 0;   // 1: the syncer hands out ranges of the sample order
  // 1: exactly the named seats take part; a lost one is awaited, and its session may be resumed
  // also in lockstep.
  std::uint8_t fixed_roster = 0;
  template <class S, class F>
  static void fields(S& s, F&& f) {
    f("sync_interval_steps", s.sync_interval_steps);
    f("merge_alpha", s.merge_alpha);
    f("delta_blended", s.delta_blended);
    f("lockstep", s.lockstep);
    f("max_lag", s.max_lag);
    f("total_steps", s.total_steps);
    f("data_leases", s.data_leases);
    f("fixed_roster", s.fixed_roster);
  }
  bool operator==(const Settings&) const = default;
};

// S→L. `valid[p]` is the highest version of fragment p whose bytes the learner may keep (the fork
// point for its held term, or the current version in the same term); `versions[p]` the current one.
// Both are empty while the state is not initialised.
struct Welcome {
  static constexpr Type kType = Type::kWelcome;
  std::uint32_t seat = 0;
  SessionToken session{};
  std::uint8_t resumed = 0;  // 1: same session as before, nothing to overwrite
  CodecId broadcast_codec = CodecId::kF32;
  CodecId push_codec = CodecId::kF32;
  std::uint32_t chunk_bytes = kDefaultChunkBytes;
  std::uint32_t heartbeat_ms = 1000;
  std::uint32_t lease_ms = 5000;
  std::uint64_t term = 0;
  std::vector<std::uint64_t> valid;
  std::vector<std::uint64_t> versions;
  std::uint64_t global_step = 0;
  std::uint64_t durable_step = 0;
  std::uint64_t seat_tokens =
      0;  // highest cumulative count of this seat; a process without a snapshot goes on from it
  Settings settings;
  template <class S, class F>
  static void fields(S& s, F&& f) {
    f("seat", s.seat);
    f("session", s.session);
    f("resumed", s.resumed);
    f("broadcast_codec", s.broadcast_codec);
    f("push_codec", s.push_codec);
    f("chunk_bytes", s.chunk_bytes);
    f("heartbeat_ms", s.heartbeat_ms);
    f("lease_ms", s.lease_ms);
    f("term", s.term);
    f("valid", s.valid, Max{kMaxFragments});
    f("versions", s.versions, Max{kMaxFragments});
    f("global_step", s.global_step);
    f("durable_step", s.durable_step);
    f("seat_tokens", s.seat_tokens);
    f("settings", s.settings);
  }
  bool operator==(const Welcome&) const = default;
};

// S→L, then the connection is closed.
struct Refused {
  static constexpr Type kType = Type::kRefused;
  RefuseCode code = RefuseCode::kProtocol;
  std::uint8_t retryable = 0;
  std::string text;
  std::vector<std::array<std::uint8_t, 8>> tensors;  // kLayout: tensor_hashes() of the run's layout
  template <class S, class F>
  static void fields(S& s, F&& f) {
    f("code", s.code);
    f("retryable", s.retryable);
    f("text", s.text, Max{4096});
    f("tensors", s.tensors, Max{1U << 20});
  }
  bool operator==(const Refused&) const = default;
};

// First frame of a data stream. `proof` as in HELLO.
struct Attach {
  static constexpr Type kType = Type::kAttach;
  SessionToken session{};
  Proof proof{};
  std::uint16_t stream = 0;
  std::uint16_t rank = 0;
  template <class S, class F>
  static void fields(S& s, F&& f) {
    f("session", s.session);
    f("proof", s.proof);
    f("stream", s.stream);
    f("rank", s.rank);
  }
  bool operator==(const Attach&) const = default;
};

struct Attached {
  static constexpr Type kType = Type::kAttached;
  std::uint16_t stream = 0;
  template <class S, class F>
  static void fields(S& s, F&& f) {
    f("stream", s.stream);
  }
  bool operator==(const Attached&) const = default;
};

// `warmup` and `decay` are shares of the run, and `min_ratio` is a share of the peak rate.
struct Schedule {
  ScheduleKind kind = ScheduleKind::kCosine;
  double warmup = 0.0;
  double min_ratio = 0.0;
  double decay = 0.0;
  template <class S, class F>
  static void fields(S& s, F&& f) {
    f("kind", s.kind);
    f("warmup", s.warmup);
    f("min_ratio", s.min_ratio);
    f("decay", s.decay);
  }
  bool operator==(const Schedule&) const = default;
};

// Positions of the sample order, counted through all epochs.
struct RowSpan {
  std::uint64_t first = 0;
  std::uint64_t count = 0;
  template <class S, class F>
  static void fields(S& s, F&& f) {
    f("first", s.first);
    f("count", s.count);
  }
  bool operator==(const RowSpan&) const = default;
};

struct RowList {
  static constexpr std::uint32_t kTag = 0x53574f52;  // "ROWS"
  std::vector<RowSpan> spans;                        // Ascending, and without overlap.
  template <class S, class F>
  static void fields(S& s, F&& f) {
    f("spans", s.spans, Max{kMaxRowSpans});
  }
  bool operator==(const RowList&) const = default;
};

// The length of data in which each sample is one position.
struct SampleCounts {
  static constexpr std::uint32_t kTag = 0x4c504d53;  // "SMPL"
  std::uint64_t epoch_samples = 0;
  std::uint64_t data_samples = 0;  // In all epochs; 0 is no limit.
  template <class S, class F>
  static void fields(S& s, F&& f) {
    f("epoch_samples", s.epoch_samples);
    f("data_samples", s.data_samples);
  }
  bool operator==(const SampleCounts&) const = default;
};

// What a run needs to train as the Trainer of Transformers does.
struct Conventions {
  static constexpr std::uint32_t kTag = 0x564e4f43;  // "CONV"
  double epsilon = 1e-8;                             // Of AdamW.
  // 1: no batch spans two epochs, and a step's rate is that of its start.
  std::uint8_t trainer_steps = 0;
  template <class S, class F>
  static void fields(S& s, F&& f) {
    f("epsilon", s.epsilon);
    f("trainer_steps", s.trainer_steps);
  }
  bool operator==(const Conventions&) const = default;
};

// How the syncer's optimizer trains. A limit of 0 is none.
struct Training {
  static constexpr std::uint8_t kDecays = 1;
  static constexpr std::uint8_t kMuon = 2;  // Otherwise AdamW.
  // LoRA factors of E experts. Each has `expert_rank` adjacent rows, or every E-th column.
  static constexpr std::uint8_t kExpertRows = 4;
  static constexpr std::uint8_t kExpertColumns = 8;
  std::uint64_t batch = 1;  // Samples in one optimizer step of the whole run.
  double lr = 0.0;
  double beta1 = 0.9;
  double beta2 = 0.999;
  double weight_decay = 0.0;
  double clip = 1.0;
  Schedule schedule;
  std::uint64_t warmup_steps = 0;  // Replaces schedule.warmup.
  std::uint64_t max_steps = 0;
  std::uint64_t max_tokens = 0;
  std::uint64_t data_tokens = 0;  // In all epochs. It ends the schedule, but not the run.
  std::uint64_t expert_rank = 0;
  std::vector<std::uint8_t> tensors;  // The bits above for each tensor of the layout.
  std::optional<SampleCounts> samples = {};
  std::optional<Conventions> conventions = {};
  // The samples of an epoch if the steps are those of Transformers' Trainer, and otherwise 0.
  std::uint64_t trainer_epoch() const {
    return samples && conventions && conventions->trainer_steps != 0 ? samples->epoch_samples : 0;
  }
  template <class S, class F>
  static void fields(S& s, F&& f) {
    f("batch", s.batch);
    f("lr", s.lr);
    f("beta1", s.beta1);
    f("beta2", s.beta2);
    f("weight_decay", s.weight_decay);
    f("clip", s.clip);
    f("schedule", s.schedule);
    f("warmup_steps", s.warmup_steps);
    f("max_steps", s.max_steps);
    f("max_tokens", s.max_tokens);
    f("data_tokens", s.data_tokens);
    f("expert_rank", s.expert_rank);
    f("tensors", s.tensors, Max{1U << 20});
    f("samples", s.samples);
    f("conventions", s.conventions);
  }
  bool operator==(const Training&) const = default;
};

// L→S after each WELCOME, from an island that pushes gradients.
struct Recipe {
  static constexpr Type kType = Type::kRecipe;
  std::uint64_t micro_batch = 1;  // Samples that this island trains at once, on all its ranks.
  Training training;
  template <class S, class F>
  static void fields(S& s, F&& f) {
    f("micro_batch", s.micro_batch);
    f("training", s.training);
  }
  bool operator==(const Recipe&) const = default;
};

// Makes a PULL of round 0 the turn of a slow island.
struct Turn {
  static constexpr std::uint32_t kTag = 0x4e525554;  // "TURN"
  double share = 0.0;                                // Of the push, that goes into the weights.
  template <class S, class F>
  static void fields(S& s, F&& f) {
    f("share", s.share);
  }
  bool operator==(const Turn&) const = default;
};

// An island's part of a gradient round.
struct GradientPull {
  static constexpr std::uint32_t kTag = 0x44415247;  // "GRAD"
  std::uint64_t samples = 0;                         // To push.
  std::uint64_t ahead = 0;  // To train after that push, before the next weights have arrived.
  double lr = 0.0;          // These two describe the last optimizer step, for the logs.
  double grad_norm = 0.0;
  template <class S, class F>
  static void fields(S& s, F&& f) {
    f("samples", s.samples);
    f("ahead", s.ahead);
    f("lr", s.lr);
    f("grad_norm", s.grad_norm);
  }
  bool operator==(const GradientPull&) const = default;
};

// Describes a push whose values are the gradient of a summed loss.
struct GradientPush {
  static constexpr std::uint32_t kTag = 0x44415247;  // "GRAD"
  std::uint64_t samples = 0;
  double denominator = 0.0;          // The sum of the loss's weights.
  std::uint64_t oldest_version = 0;  // Of the weights that the samples were trained on.
  std::uint64_t stale = 0;           // Samples that were trained on a version before the base.
  std::uint64_t lag_sum = 0;         // The versions that they lacked, summed over the samples.
  std::uint32_t encode_us = 0;
  template <class S, class F>
  static void fields(S& s, F&& f) {
    f("samples", s.samples);
    f("denominator", s.denominator);
    f("oldest_version", s.oldest_version);
    f("stale", s.stale);
    f("lag_sum", s.lag_sum);
    f("encode_us", s.encode_us);
  }
  bool operator==(const GradientPush&) const = default;
};

// S→L: asks for a push. Round 0 asks for what a new run needs from one donor: the layout
// (fragment kLayoutFragment) or the initial values of a fragment (transfer INIT).
struct Pull {
  static constexpr Type kType = Type::kPull;
  std::uint64_t term = 0;
  std::uint32_t fragment = 0;
  std::uint64_t round = 0;
  std::uint32_t attempt = 0;
  std::uint64_t base_version = 0;
  std::uint64_t at_step = 0;  // 0: next boundary
  std::uint8_t sweep = 0;     // 1: last sweep; the learner stops stepping
  std::optional<GradientPull> gradient = {};
  std::optional<RowList> rows = {};  // Of the quota, followed by those to train ahead.
  std::optional<Turn> turn = {};
  template <class S, class F>
  static void fields(S& s, F&& f) {
    f("term", s.term);
    f("fragment", s.fragment);
    f("round", s.round);
    f("attempt", s.attempt);
    f("base_version", s.base_version);
    f("at_step", s.at_step);
    f("sweep", s.sweep);
    f("gradient", s.gradient);
    f("rows", s.rows);
    f("turn", s.turn);
  }
  bool operator==(const Pull&) const = default;
};

// S→L: an attempt is abandoned (never sent at a commit).
struct Cancel {
  static constexpr Type kType = Type::kCancel;
  std::uint64_t round = 0;
  std::uint32_t attempt = 0;
  template <class S, class F>
  static void fields(S& s, F&& f) {
    f("round", s.round);
    f("attempt", s.attempt);
  }
  bool operator==(const Cancel&) const = default;
};

struct Verdict {
  static constexpr Type kType = Type::kVerdict;
  std::uint64_t term = 0;
  std::uint32_t fragment = 0;
  std::uint64_t round = 0;
  std::uint32_t attempt = 0;
  Outcome outcome = Outcome::kMerged;
  std::string reason;  // of a drop
  template <class S, class F>
  static void fields(S& s, F&& f) {
    f("term", s.term);
    f("fragment", s.fragment);
    f("round", s.round);
    f("attempt", s.attempt);
    f("outcome", s.outcome);
    f("reason", s.reason, Max{256});
  }
  bool operator==(const Verdict&) const = default;
};

// A smaller micro-batch takes less time.
struct Scaling {
  static constexpr std::uint32_t kTag = 0x4c414353;  // "SCAL"
  double fixed_share = 1.0;                          // Of a whole one's time, that any size takes.
  template <class S, class F>
  static void fields(S& s, F&& f) {
    f("fixed_share", s.fixed_share);
  }
  bool operator==(const Scaling&) const = default;
};

// HEARTBEAT L→S.
struct LearnerBeat {
  static constexpr Type kType = Type::kHeartbeat;
  std::uint64_t local_step = 0;
  std::uint64_t tokens = 0;  // cumulative over the seat's life in this process
  Phase phase = Phase::kLoad;
  double step_time_s = 0.0;  // EMA without blocked time; 0: unknown
  std::optional<Scaling> scaling = {};
  template <class S, class F>
  static void fields(S& s, F&& f) {
    f("local_step", s.local_step);
    f("tokens", s.tokens);
    f("phase", s.phase);
    f("step_time_s", s.step_time_s);
    f("scaling", s.scaling);
  }
  bool operator==(const LearnerBeat&) const = default;
};

// HEARTBEAT S→L.
struct SyncerBeat {
  static constexpr Type kType = Type::kHeartbeat;
  std::uint64_t term = 0;
  std::uint64_t global_step = 0;
  std::uint64_t durable_step = 0;
  std::uint64_t run_tokens = 0;
  std::vector<std::uint32_t> live;  // seats, ascending
  template <class S, class F>
  static void fields(S& s, F&& f) {
    f("term", s.term);
    f("global_step", s.global_step);
    f("durable_step", s.durable_step);
    f("run_tokens", s.run_tokens);
    f("live", s.live, Max{4096});
  }
  bool operator==(const SyncerBeat&) const = default;
};

struct Leave {
  static constexpr Type kType = Type::kLeave;
  LeaveReason reason = LeaveReason::kDone;
  std::uint32_t notice_ms = 0;
  template <class S, class F>
  static void fields(S& s, F&& f) {
    f("reason", s.reason);
    f("notice_ms", s.notice_ms);
  }
  bool operator==(const Leave&) const = default;
};

// Controller→S.
struct Finish {
  static constexpr Type kType = Type::kFinish;
  FinishMode mode = FinishMode::kFinish;
  std::string reason;
  template <class S, class F>
  static void fields(S& s, F&& f) {
    f("mode", s.mode);
    f("reason", s.reason, Max{256});
  }
  bool operator==(const Finish&) const = default;
};

// L→S: this learner reached its own limit.
struct Limit {
  static constexpr Type kType = Type::kLimit;
  std::uint64_t local_step = 0;
  std::uint64_t tokens = 0;
  template <class S, class F>
  static void fields(S& s, F&& f) {
    f("local_step", s.local_step);
    f("tokens", s.tokens);
  }
  bool operator==(const Limit&) const = default;
};

template <Type kMessageType>
struct FinalState {
  static constexpr Type kType = kMessageType;
  std::uint64_t global_step = 0;
  std::vector<std::uint64_t> versions;
  std::vector<Digest32> digests;  // SHA-256 of the f32 values, per fragment
  std::optional<Skip> skip = {};  // Of FINAL: no values follow.
  template <class S, class F>
  static void fields(S& s, F&& f) {
    f("global_step", s.global_step);
    f("versions", s.versions, Max{kMaxFragments});
    f("digests", s.digests, Max{kMaxFragments});
    f("skip", s.skip);
  }
  bool operator==(const FinalState&) const = default;
};
using Final = FinalState<Type::kFinal>;        // S→L
using FinalAck = FinalState<Type::kFinalAck>;  // L→S

struct Goodbye {
  static constexpr Type kType = Type::kGoodbye;
  std::string reason;
  template <class S, class F>
  static void fields(S& s, F&& f) {
    f("reason", s.reason, Max{256});
  }
  bool operator==(const Goodbye&) const = default;
};

// Describes the values of an island with its own optimizer, after `step` steps.
struct IslandState {
  static constexpr std::uint32_t kTag = 0x54415453;  // "STAT"
  std::uint64_t step = 0;
  std::uint64_t tokens = 0;
  std::uint8_t parts = 1;          // 1: the weights. 3: the weights, exp_avg and exp_avg_sq.
  std::vector<RowSpan> rows;       // All that were trained.
  std::vector<std::uint8_t> note;  // Opaque to the syncer.
  template <class S, class F>
  static void fields(S& s, F&& f) {
    f("step", s.step);
    f("tokens", s.tokens);
    f("parts", s.parts);
    f("rows", s.rows, Max{kMaxRowSpans});
    f("note", s.note, Max{kMaxNoteBytes});
  }
  bool operator==(const IslandState&) const = default;
};

// How much the syncer has of this process's newest upload. A syncer that sends it also takes short
// pieces.
struct Received {
  static constexpr std::uint32_t kTag = 0x44564352;  // "RCVD"
  std::uint64_t step = 0;
  std::uint64_t values = 0;
  template <class S, class F>
  static void fields(S& s, F&& f) {
    f("step", s.step);
    f("values", s.values);
  }
  bool operator==(const Received&) const = default;
};

// S→L, to an island with its own optimizer: after its RECIPE, and whenever a field changes.
struct Stored {
  static constexpr Type kType = Type::kStored;
  std::uint8_t has_state = 0;
  std::uint64_t step = 0;  // Of that state.
  std::uint8_t wants_state = 0;
  std::uint8_t stop = 0;  // The run is ending.
  std::optional<Received> received = {};
  template <class S, class F>
  static void fields(S& s, F&& f) {
    f("has_state", s.has_state);
    f("step", s.step);
    f("wants_state", s.wants_state);
    f("stop", s.stop);
    f("received", s.received);
  }
  bool operator==(const Stored&) const = default;
};

// L→S: asks for the piece of the stored state that begins at this value.
struct Fetch {
  static constexpr Type kType = Type::kFetch;
  std::uint64_t first_value = 0;
  template <class S, class F>
  static void fields(S& s, F&& f) {
    f("first_value", s.first_value);
  }
  bool operator==(const Fetch&) const = default;
};

// What the islands of a fleet keep in the run's checkpoint, such as the evaluation history.
// L→S: subscribes, and replaces the text if `term` is the syncer's and `revision` is its next one.
// S→L: to subscribers, whenever a field changes.
struct Note {
  static constexpr Type kType = Type::kNote;
  std::uint64_t term = 0;
  std::uint64_t revision = 0;
  std::uint32_t writer = kNoSeat;  // S→L: the island that is to write the next one.
  std::uint8_t durable = 0;        // L→S: asks for a checkpoint. S→L: one has this revision.
  std::vector<std::uint8_t> text = {};
  template <class S, class F>
  static void fields(S& s, F&& f) {
    f("term", s.term);
    f("revision", s.revision);
    f("writer", s.writer);
    f("durable", s.durable);
    f("text", s.text, Max{kMaxNoteBytes});
  }
  bool operator==(const Note&) const = default;
};

// Announces a transfer. Ids count 1, 2, 3 … per session and direction. A push of 0 bytes says
// "nothing new since the last one" (only while finishing). A push of round 0 was not asked for:
// work that a process which lived through a break offers late, before its fragment is overwritten.
// A broadcast under q4 changes `base_version` into `version`; one in the anchor dtype stands alone.
// Sent once more with `parts` 0, an OFFER withdraws its transfer: nothing is owed for it any more.
struct Offer {
  static constexpr Type kType = Type::kOffer;
  std::uint64_t transfer = 0;
  TransferKind kind = TransferKind::kPush;
  std::uint64_t term = 0;
  std::uint32_t fragment = 0;
  std::uint64_t version = 0;
  std::uint64_t base_version = 0;
  CodecId codec = CodecId::kF32;
  std::uint64_t bytes = 0;
  std::uint16_t part = 0;
  std::uint16_t parts = 1;
  std::uint64_t first_value = 0;
  Digest16 digest{};  // XXH3-128 of the decoded bytes: BROADCAST, INIT, FINAL
  std::uint64_t round = 0;
  std::uint32_t attempt = 0;
  std::uint64_t c_steps = 0;  // steps and tokens since the last delta
  std::uint64_t c_tokens = 0;
  double norm = 0.0;
  std::optional<GradientPush> gradient = {};
  std::optional<RowList> rows = {};       // In a gradient.
  std::optional<IslandState> state = {};  // Of the kind STATE.
  std::optional<Patch> patch = {};        // The broadcast changes the island's initial weights.
  template <class S, class F>
  static void fields(S& s, F&& f) {
    f("transfer", s.transfer);
    f("kind", s.kind);
    f("term", s.term);
    f("fragment", s.fragment);
    f("version", s.version);
    f("base_version", s.base_version);
    f("codec", s.codec);
    f("bytes", s.bytes);
    f("part", s.part);
    f("parts", s.parts);
    f("first_value", s.first_value);
    f("digest", s.digest);
    f("round", s.round);
    f("attempt", s.attempt);
    f("c_steps", s.c_steps);
    f("c_tokens", s.c_tokens);
    f("norm", s.norm);
    f("gradient", s.gradient);
    f("rows", s.rows);
    f("state", s.state);
    f("patch", s.patch);
  }
  bool operator==(const Offer&) const = default;
};

// Answers an OFFER. For a transfer that is under way it is sent again when a data stream was lost
// or attached again, each second while one is missing, and when nothing of the transfer has come
// for a lease: what a lost stream carried and the bitmap does not show is to be sent once more.
struct Have {
  static constexpr Type kType = Type::kHave;
  std::uint64_t transfer = 0;
  std::uint8_t accept = 0;
  std::string reason;
  std::vector<std::uint8_t> chunks;  // bitmap of the chunks held; empty: none
  template <class S, class F>
  static void fields(S& s, F&& f) {
    f("transfer", s.transfer);
    f("accept", s.accept);
    f("reason", s.reason, Max{256});
    f("chunks", s.chunks, Max{1U << 16});
  }
  bool operator==(const Have&) const = default;
};

struct Done {
  static constexpr Type kType = Type::kDone;
  std::uint64_t transfer = 0;
  std::uint8_t ok = 0;
  template <class S, class F>
  static void fields(S& s, F&& f) {
    f("transfer", s.transfer);
    f("ok", s.ok);
  }
  bool operator==(const Done&) const = default;
};

// Data leases: positions [first, first + count) of the sample order of an epoch. A request names
// how many positions are wanted and `rows`, the positions of an epoch, the same in all requests of
// a run; a grant of 0 positions says that nothing is left.
struct Data {
  static constexpr Type kType = Type::kData;
  DataAction action = DataAction::kRequest;
  std::uint64_t epoch = 0;
  std::uint64_t first = 0;
  std::uint64_t count = 0;
  std::uint64_t rows = 0;
  template <class S, class F>
  static void fields(S& s, F&& f) {
    f("action", s.action);
    f("epoch", s.epoch);
    f("first", s.first);
    f("count", s.count);
    f("rows", s.rows);
  }
  bool operator==(const Data&) const = default;
};

struct Metric {
  static constexpr Type kType = Type::kMetric;
  std::string json;
  template <class S, class F>
  static void fields(S& s, F&& f) {
    f("json", s.json, Max{8192});
  }
  bool operator==(const Metric&) const = default;
};

// Part of a transfer. On the hot path the bytes are sent from and read into the transfer's own
// buffer; this struct is the declared form. Transfer 0 does not exist: an empty chunk of it keeps
// an idle data stream from being forgotten by what lies between the peers.
struct Chunk {
  static constexpr Type kType = Type::kChunk;
  std::uint64_t transfer = 0;
  std::uint32_t index = 0;
  std::vector<std::uint8_t> bytes;
  template <class S, class F>
  static void fields(S& s, F&& f) {
    f("transfer", s.transfer);
    f("index", s.index);
    f("bytes", s.bytes, Max{kMaxChunkBytes});
  }
  bool operator==(const Chunk&) const = default;
};

using Message =
    std::variant<Challenge, Hello, Welcome, Refused, Attach, Attached, Pull, Cancel, Verdict,
                 LearnerBeat, SyncerBeat, Leave, Finish, Limit, Final, FinalAck, Goodbye, Offer,
                 Have, Done, Data, Metric, Chunk, Recipe, Stored, Fetch, Note>;

}  // namespace yeto::wire
