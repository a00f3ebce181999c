// SPDX-License-Identifier: Apache-2.0
#include "yeto/base/json_impl.h"
#include "yeto/bridge/bridge.h"
#include "yeto/data/rows/sources.h"
#include "yeto/fleet/control/handover.h"
#include "yeto/fleet/control/inputs.h"
#include "yeto/fleet/control/rescued.h"
#include "yeto/fleet/control/settings.h"
#include "yeto/fleet/run/bucket_places.h"

namespace yeto::fleet {
namespace {

constexpr Nanos kCredentialsLimit = 300 * kSecond;

Json bucket_places(const RunRecord& record) {
  Json out = Json::array();
  const RunSpec spec = record.run_spec();
  const RunSpec::Places& places = spec.places;
  const auto add = [&](const Place& place, bool writes, bool on_nodes) {
    if (place.is_bucket() || place.kind() == Place::Kind::kVolume) {
      out.push_back({{"url", place.text()}, {"writes", writes}, {"on_nodes", on_nodes}});
    }
  };
  for (const auto& sources : {spec.inputs.data, spec.inputs.val_data}) {
    for (const std::string& text : sources) {
      add(Place(data::parse_source(text).value_or(data::SourceWord{}).place), false, true);
    }
  }
  add(places.cache, false, true);
  add(places.snapshots, true, true);
  add(places.rl, true, true);
  if (const bool on_nodes = bucket_places_of(record).has_value(); on_nodes || record.has_head()) {
    add(places.output, true, on_nodes);
    add(places.control, true, on_nodes);
    add(places.checkpoint_copy, true, on_nodes);
  }
  if (rescues_to_output(record) && !Place(record.output).is_hub()) {
    if (!record.has_head()) {
      add(places.output, true, false);
    }
    for (Json& place : out) {
      place["for_rescue"] = place.at("url") == places.output.text();
    }
  }
  return out;
}

Json run_for_bridge(const RunRecord& record) {
  std::set<std::string> islands = clouds_of(record);
  for (const auto& [seat, offers] : record.offers) {
    for (const PricedSlot& offer : offers) {
      if (offer.slot.cloud == "ssh" || offer.slot.is_slurm()) {  // Both are the user's own.
        islands.insert("ssh");
      }
    }
  }
  const RunSpec spec = record.run_spec();
  Json out = {{"head", record.has_head() ? head_offer(record).slot.cloud : ""},
              {"islands", std::vector<std::string>(islands.begin(), islands.end())},
              {"stores", bucket_places(record)},
              {"hours", or_null(spec.limits.hours)},
              {"has_cost_limit", !spec.limits.waives_cost}};
  for (const auto& [key, holder] :
       {std::pair("head_variables", Holder::kHead), {"node_variables", Holder::kNode}}) {
    out[key] = Json::object();
    for (const std::string& one : secrets_for(holder, spec)) {
      out[key][one.substr(0, one.find('='))] = one.substr(one.find('=') + 1);
    }
  }
  return out;
}

// A run without clouds and buckets needs no Python.
bool needs_bridge(const RunRecord& record) {
  const bool rents = record.has_head() && head_offer(record).slot.is_rented();
  return rents || !clouds_of(record).empty() ||
         ((record.has_head() || !record.offers.empty()) && !bucket_places(record).empty());
}

Result<Json> ask_credentials(const char* method, const RunRecord& record,
                             Json params = Json::object()) {
  params["run"] = run_for_bridge(record);
  const std::string text = compact_json(params);
  YETO_ASSIGN(const std::string answer,
              bridge::Bridge({"credentials", {}}).call(method, text, kCredentialsLimit));
  return try_parse_json(answer);
}

Result<Handover> handover_of(const Json& answer) {
  try {
    Handover out{.renew_after = answer.value("renew_s", 0) * kSecond};
    for (const auto& one : answer.at("variables").items()) {
      out.variables.push_back(one.key() + "=" + one.value().get<std::string>());
    }
    return out;
  } catch (const Json::exception&) {
    return fail(ErrorCode::kProtocol, "the Python helper process returned no credentials");
  }
}

}  // namespace

Result<Handover> handover_for_head(const RunRecord& record, const std::filesystem::path& home) {
  if (!needs_bridge(record)) {
    return Handover{secrets_for(Holder::kHead, record.run_spec())};
  }
  return ask_credentials("for_head", record, {{"home", home.string()}}).and_then(handover_of);
}

Result<Handover> handover_for_nodes(const RunRecord& record) {
  const auto on_nodes = [](const Json& place) { return place.at("on_nodes") == true; };
  const Json places = bucket_places(record);
  if (!needs_bridge(record) || std::none_of(places.begin(), places.end(), on_nodes)) {
    return Handover{secrets_for(Holder::kNode, record.run_spec())};
  }
  return ask_credentials("for_nodes", record).and_then(handover_of);
}

Result<Handover> handover_for_rescue(const RunRecord& record) {
  if (!rescues_to_output(record)) {
    return Handover{};
  }
  if (Place(record.output).is_hub()) {
    return Handover{secrets_for(Holder::kHead, record.run_spec())};
  }
  return ask_credentials("for_rescue", record).and_then(handover_of);
}

Result<NewerLogin> find_newer_login(const RunRecord& record, const std::string& history) {
  const bool has_hub_token =
      std::ranges::any_of(secrets_for(Holder::kHead, record.run_spec()),
                          [](const std::string& one) { return one.starts_with("HF_TOKEN="); });
  if (!record.has_nodes() || !(needs_bridge(record) || has_hub_token)) {
    return NewerLogin{};
  }
  YETO_ASSIGN(const Json answer,
              ask_credentials("newer", record, {{"history", try_parse_json(history)}}));
  try {
    NewerLogin out{.clouds = answer.at("clouds").get<std::vector<std::string>>(),
                   .history = answer.at("history").get<std::string>(),
                   .head_lines = answer.at("head_lines").get<std::string>(),
                   .own_lines = answer.at("own_lines").get<std::string>()};
    for (const auto& file : answer.at("head_files").items()) {
      const Bytes content = from_hex(file.value().get<std::string>()).value_or(Bytes());
      out.head_files[file.key()].assign(content.begin(), content.end());
    }
    return out;
  } catch (const Json::exception&) {
    return fail(ErrorCode::kProtocol, "the Python helper process returned no credentials");
  }
}

Result<HandoverCheck> check_handover(const RunRecord& record) {
  if (!needs_bridge(record)) {
    return HandoverCheck{};
  }
  YETO_ASSIGN(const Json answer,
              ask_credentials("check", record, {{"dry_run", record.run_spec().is_dry_run}}));
  try {
    return HandoverCheck{answer.at("notes").get<std::vector<std::string>>(),
                         answer.at("names").get<std::vector<std::string>>()};
  } catch (const Json::exception&) {
    return fail(ErrorCode::kProtocol, "the Python helper process did not check the credentials");
  }
}

}  // namespace yeto::fleet
