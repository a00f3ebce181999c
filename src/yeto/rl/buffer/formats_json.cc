// SPDX-License-Identifier: Apache-2.0
#include <algorithm>
#include <cmath>
#include <cstring>
#include <limits>
#include <stdexcept>

#include "yeto/base/digest.h"
#include "yeto/base/format.h"
#include "yeto/base/json_impl.h"
#include "yeto/base/utf8.h"
#include "yeto/rl/buffer/formats.h"
#include "yeto/rl/buffer/keys.h"
#include "yeto/weights/safetensors.h"

namespace yeto::rl {

YETO_JSON_FIELDS(Ledger, trained, filtered, stale, duplicate, failed, invalid, waiting, received)
YETO_JSON_FIELDS(Outcomes, finished, limit, abandoned, lost)
YETO_JSON_FIELDS(VersionSpan, begin, end, version)
YETO_JSON_FIELDS(Release, key, version)
YETO_JSON_FIELDS(Slot, position, ticket, version_min)
YETO_JSON_FIELDS(Control, release, ledger, slots)
YETO_JSON_FIELDS(Job, ticket, segment)
YETO_JSON_FIELDS(SegmentProgress, has_fate, keep_in)
YETO_JSON_FIELDS(Cut, seat, seats, version, next_position, open_positions, ledger, segments)

namespace {

constexpr const char* kSegmentSchema = "yeto.rl.segment/1";
constexpr const char* kControlSchema = "yeto.rl.control/1";
constexpr const char* kHeartbeatSchema = "yeto.rl.heartbeat/1";
constexpr const char* kCutSchema = "yeto.rl.cut/1";
constexpr std::size_t kDigestDigits = 64;
constexpr std::size_t kErrorBytesMax = 4096;

std::string_view as_text(ByteView bytes) {
  return {reinterpret_cast<const char*>(bytes.data()), bytes.size()};
}

// Where the digits of the SHA-256 begin. Quotes inside JSON strings are escaped, so no text
// matches.
std::optional<std::size_t> find_digest(ByteView bytes) {
  constexpr std::string_view kField = R"("sha256":")";
  const std::size_t at = as_text(bytes).find(kField);
  if (at == std::string_view::npos || bytes.size() - at < kField.size() + kDigestDigits) {
    return std::nullopt;
  }
  return at + kField.size();
}

// The SHA-256 of all bytes except its own digits.
std::string digest_around(ByteView bytes, std::size_t at) {
  Sha256Stream stream;
  stream.update(bytes.first(at));
  stream.update(bytes.subspan(at + kDigestDigits));
  return hex(stream.finish());
}

// Decoders throw, as the JSON library does; `checked` turns both into errors.
void require(bool condition, const char* problem) {
  if (!condition) {
    throw std::runtime_error(problem);
  }
}

template <class Decode>
auto checked(ByteView bytes, std::string_view noun, std::string_view where, Decode decode)
    -> Result<decltype(decode())> {
  try {
    const std::optional<std::size_t> at = find_digest(bytes);
    require(at && as_text(bytes).substr(*at, kDigestDigits) == digest_around(bytes, *at),
            "it does not match its SHA-256");
    return decode();
  } catch (const std::exception& error) {
    return fail(ErrorCode::kDamaged,
                strf("the {} cannot be read: {}", noun, utf8_fit(error.what(), 300)),
                std::string(where));
  }
}

void require_schema(const std::string& found, std::string_view known) {
  if (found != known) {
    throw std::runtime_error(
        strf("its format is {}, but this version of Yeto reads {}", utf8_fit(found, 60), known));
  }
}

Bytes encode_document(Json json, const char* schema) {
  json["schema"] = schema;
  json["sha256"] = std::string(kDigestDigits, '0');
  const std::string text = canonical_json(json);
  Bytes bytes(text.begin(), text.end());
  seal(bytes);
  return bytes;
}

Json parse_document(ByteView bytes, const char* schema) {
  Json json = parse_json(as_text(bytes));
  require_schema(json.at("schema").get<std::string>(), schema);
  return json;
}

void put_refusals(const Refusals& refusals, Json& json) {
  if (!refusals.empty()) {
    json["refusals"] = refusals;
  }
}

// Appends the episode's tokens to `all`, and returns the rest.
Json describe_episode(const Episode& episode, Sample& all) {
  Json json;
  json["finish"] = episode.finish;
  json["components"] = episode.components;
  json["error"] = utf8_fit(episode.error, kErrorBytesMax);
  put_refusals(episode.refusals, json);
  json["reward"] = nullptr;
  if (episode.reward && std::isfinite(*episode.reward)) {
    json["reward"] = *episode.reward;
  } else if (episode.reward) {
    json["error"] = strf("the reward is {}", *episode.reward);
  }
  Json& samples = json["samples"] = Json::array();
  for (const Sample& sample : episode.samples) {
    Json& entry = samples.emplace_back();
    entry["tokens"] = sample.ids.size();
    entry["versions"] = sample.versions;
    std::ranges::copy(sample.ids, std::back_inserter(all.ids));
    std::ranges::copy(sample.loss_mask, std::back_inserter(all.loss_mask));
    std::ranges::copy(sample.logprobs, std::back_inserter(all.logprobs));
    require(all.loss_mask.size() == all.ids.size() && all.logprobs.size() == all.ids.size(),
            "a sample's ids, loss mask and log-probs differ in length");
    if (!sample.teacher_logprobs.empty()) {
      require(sample.teacher_logprobs.size() == sample.ids.size(),
              "a sample's ids and teacher log-probs differ in length");
      entry["teacher"] = true;
      std::ranges::copy(sample.teacher_logprobs, std::back_inserter(all.teacher_logprobs));
    }
  }
  return json;
}

// The tokens of a segment that no sample has taken yet.
struct UnreadTokens {
  ByteView ids;
  ByteView loss_mask;
  ByteView logprobs;
  ByteView teacher_logprobs = {};
};

ByteView token_tensor(const weights::SafetensorsView& file, std::string_view name, DType dtype) {
  const weights::TensorInfo* const tensor = file.find(name);
  require(tensor != nullptr && tensor->dtype == dtype && tensor->shape.size() == 1,
          "a tensor is missing or has the wrong type");
  return file.bytes(*tensor);
}

template <class T>
void take_values(ByteView& from, std::size_t count, std::vector<T>& values) {
  require(count <= from.size() / sizeof(T), "its samples have more tokens than its tensors");
  values.resize(count);
  std::copy_n(from.data(), count * sizeof(T), reinterpret_cast<std::uint8_t*>(values.data()));
  from = from.subspan(count * sizeof(T));
}

Episode parse_episode(const Json& json, UnreadTokens& unread) {
  Episode episode;
  json.at("finish").get_to(episode.finish);
  json.at("error").get_to(episode.error);
  episode.refusals = json.value("refusals", Refusals{});
  if (!json.at("reward").is_null()) {
    episode.reward = json.at("reward").get<double>();
  }
  for (const auto& [name, value] : json.at("components").get_ref<const Json::object_t&>()) {
    episode.components[name] =
        value.is_null() ? std::numeric_limits<double>::quiet_NaN() : value.get<double>();
  }
  for (const Json& entry : json.at("samples").get_ref<const Json::array_t&>()) {
    Sample& sample = episode.samples.emplace_back();
    const auto tokens = entry.at("tokens").get<std::size_t>();
    take_values(unread.ids, tokens, sample.ids);
    take_values(unread.loss_mask, tokens, sample.loss_mask);
    take_values(unread.logprobs, tokens, sample.logprobs);
    if (entry.contains("teacher")) {
      take_values(unread.teacher_logprobs, tokens, sample.teacher_logprobs);
    }
    entry.at("versions").get_to(sample.versions);
  }
  return episode;
}

std::vector<Group> parse_segment(ByteView bytes) {
  const auto file = weights::SafetensorsView::parse(bytes, "");
  if (!file) {
    throw std::runtime_error(file.error().what);
  }
  const weights::Metadata& metadata = file->metadata();
  require(metadata.contains("schema"), "it names no schema");
  require_schema(metadata.at("schema"), kSegmentSchema);
  require(metadata.contains("groups"), "it lists no groups");
  UnreadTokens unread{token_tensor(*file, "ids", DType::kI32),
                      token_tensor(*file, "loss_mask", DType::kBool),
                      token_tensor(*file, "logprobs", DType::kF32)};
  if (file->find("teacher_logprobs") != nullptr) {
    unread.teacher_logprobs = token_tensor(*file, "teacher_logprobs", DType::kF32);
  }
  const Json list = parse_json(metadata.at("groups"));
  std::vector<Group> groups;
  for (const Json& json : list.get_ref<const Json::array_t&>()) {
    Group& group = groups.emplace_back();
    json.at("position").get_to(group.position);
    group.lost_attempts = json.value("lost_attempts", 0U);
    for (const Json& episode : json.at("episodes").get_ref<const Json::array_t&>()) {
      group.episodes.push_back(parse_episode(episode, unread));
    }
  }
  require(unread.ids.empty() && unread.loss_mask.empty() && unread.logprobs.empty() &&
              unread.teacher_logprobs.empty(),
          "its tensors have more tokens than its samples");
  return groups;
}

void check_cut(const Cut& cut) {
  require(cut.seat < cut.seats, "its island is out of range");
  for (const std::uint64_t position : cut.open_positions) {
    require(position < cut.next_position && (cut.next_position - position) % cut.seats == 0,
            "an open position is out of range");
  }
  require(cut.ledger.balances() && cut.ledger.waiting == 0, "its ledger does not balance");
  for (const auto& [key, progress] : cut.segments) {
    require(groups_in_segment(key) == progress.has_fate.size(), "a segment's key is wrong");
    const std::string& folder = progress.keep_in;
    require(folder.empty() || folder == kKeptFolder || folder == kDamagedFolder,
            "a segment's folder is unknown");
  }
}

}  // namespace

bool seal(Bytes& bytes) {
  const std::optional<std::size_t> at = find_digest(bytes);
  if (at) {
    std::memcpy(bytes.data() + *at, digest_around(bytes, *at).data(), kDigestDigits);
  }
  return at.has_value();
}

Result<Bytes> encode_segment(std::span<const Group> groups) {
  Sample all;
  Json list = Json::array();
  try {
    for (const Group& group : groups) {
      Json& json = list.emplace_back();
      json["position"] = group.position;
      if (group.lost_attempts > 0) {
        json["lost_attempts"] = group.lost_attempts;
      }
      Json& episodes = json["episodes"] = Json::array();
      for (const Episode& episode : group.episodes) {
        episodes.push_back(describe_episode(episode, all));
      }
    }
  } catch (const std::runtime_error& error) {
    return fail(ErrorCode::kData, error.what());
  }
  const std::vector<std::uint64_t> shape{all.ids.size()};
  std::vector<weights::TensorOut> tensors = {
      {"ids", DType::kI32, shape, as_bytes_view(std::span<const std::int32_t>(all.ids))},
      {"loss_mask", DType::kBool, shape, all.loss_mask},
      {"logprobs", DType::kF32, shape, as_bytes_view(std::span<const float>(all.logprobs))}};
  const std::vector<std::uint64_t> scored{all.teacher_logprobs.size()};
  if (!all.teacher_logprobs.empty()) {
    tensors.push_back({"teacher_logprobs", DType::kF32, scored,
                       as_bytes_view(std::span<const float>(all.teacher_logprobs))});
  }
  const weights::Metadata metadata{{"groups", canonical_json(list)},
                                   {"schema", kSegmentSchema},
                                   {"sha256", std::string(kDigestDigits, '0')}};
  auto parts = weights::layout_file(tensors, metadata);
  if (!parts || parts->bytes() > kObjectBytesMax) {
    return fail(ErrorCode::kData, "the samples of one prompt are too large for a segment", "",
                "lower --n-samples-per-prompt or --rollout-max-response-len");
  }
  Bytes bytes = std::move(parts->head);
  for (const ByteView tensor : parts->tensors) {
    ByteWriter(bytes).raw(tensor);
  }
  seal(bytes);
  return bytes;
}

Bytes encode(const Control& control) {
  Json json = control;
  if (control.episodes) {
    json["episodes"] = *control.episodes;
    put_refusals(control.episodes->refusals, json);
  }
  return encode_document(std::move(json), kControlSchema);
}

Bytes encode(const Cut& cut) {
  Json json = cut;
  json["episodes"] = cut.episodes;
  put_refusals(cut.episodes.refusals, json);
  return encode_document(std::move(json), kCutSchema);
}

Bytes encode(const Heartbeat& heartbeat) {
  Json json;
  json["beat"] = heartbeat.beat;
  json["control"] = heartbeat.control;
  json["version"] = heartbeat.version ? Json(*heartbeat.version) : Json();
  json["capacity"] = heartbeat.capacity;
  json["waiting_for"] = heartbeat.waiting_for;
  json["note"] = heartbeat.note;
  if (heartbeat.busy) {
    json["busy"] = true;
  }
  if (heartbeat.left) {
    json["left"] = true;
  }
  Json& jobs = json["jobs"] = Json::array();
  for (const auto& [position, job] : heartbeat.jobs) {
    jobs.emplace_back(job)["position"] = position;
  }
  return encode_document(std::move(json), kHeartbeatSchema);
}

Result<std::vector<Group>> decode_segment(ByteView bytes, std::string_view where) {
  return checked(bytes, "segment", where, [&] { return parse_segment(bytes); });
}

Result<Control> decode_control(ByteView bytes, std::string_view where) {
  return checked(bytes, "trainer's control object", where, [&] {
    const Json json = parse_document(bytes, kControlSchema);
    auto control = json.get<Control>();
    if (json.contains("episodes")) {
      control.episodes = json.at("episodes").get<Outcomes>();
      control.episodes->refusals = json.value("refusals", Refusals{});
    }
    return control;
  });
}

Result<Heartbeat> decode_heartbeat(ByteView bytes, std::string_view where) {
  return checked(bytes, "rollout worker's heartbeat", where, [&] {
    const Json json = parse_document(bytes, kHeartbeatSchema);
    Heartbeat heartbeat;
    json.at("beat").get_to(heartbeat.beat);
    json.at("control").get_to(heartbeat.control);
    if (!json.at("version").is_null()) {
      heartbeat.version = json.at("version").get<std::uint32_t>();
    }
    json.at("capacity").get_to(heartbeat.capacity);
    json.at("waiting_for").get_to(heartbeat.waiting_for);
    json.at("note").get_to(heartbeat.note);
    heartbeat.busy = json.value("busy", false);
    heartbeat.left = json.value("left", false);
    for (const Json& job : json.at("jobs").get_ref<const Json::array_t&>()) {
      job.get_to(heartbeat.jobs[job.at("position").get<std::uint64_t>()]);
    }
    return heartbeat;
  });
}

Result<Cut> decode_cut(ByteView bytes, std::string_view where) {
  return checked(bytes, "sample buffer's saved state", where, [&] {
    const Json json = parse_document(bytes, kCutSchema);
    Cut cut = json.get<Cut>();
    cut.episodes = json.value("episodes", Outcomes{});
    cut.episodes.refusals = json.value("refusals", Refusals{});
    check_cut(cut);
    return cut;
  });
}

}  // namespace yeto::rl
