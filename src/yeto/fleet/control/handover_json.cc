// SPDX-License-Identifier: Apache-2.0
#include "yeto/artifact/send.h"
#include "yeto/base/json_impl.h"
#include "yeto/bridge/bridge.h"
#include "yeto/data/rows/sources.h"
#include "yeto/fleet/control/handover.h"
#include "yeto/fleet/control/inputs.h"
#include "yeto/fleet/control/rescued.h"
#include "yeto/fleet/control/settings.h"
#include "yeto/fleet/run/bucket_places.h"
#include "yeto/store/remote_store.h"

namespace yeto::fleet {
namespace {

constexpr Nanos kCredentialsLimit = 300 * kSecond;

Json bucket_places(const RunRecord& record) {
  Json out = Json::array();
  const auto add = [&](FlagName flag, bool writes, bool on_nodes) {
    for (const std::string& text : record.flags.list(flag)) {
      const std::string url =
          writes ? text : data::parse_source(text).value_or(data::SourceWord{}).place;
      const std::string scheme = url.substr(0, url.find(':'));
      if (store::is_store_url(url) && scheme != "file" && scheme != "hf" && scheme != "https") {
        out.push_back({{"url", url}, {"writes", writes}, {"on_nodes", on_nodes}});
      }
    }
  };
  for (const FlagName flag : FlagNames{"data", "val-data", "cache-store"}) {
    add(flag, false, true);
  }
  for (const FlagName flag : FlagNames{"snapshot-store", "rl-store"}) {
    add(flag, true, true);
  }
  for (const FlagName flag : FlagNames{"output", "control-store", "checkpoint-copy"}) {
    if (const bool on_nodes = bucket_places_of(record).has_value(); on_nodes || record.has_head()) {
      add(flag, true, on_nodes);
    }
  }
  if (rescues_to_output(record) && !artifact::is_on_hub(record.output)) {
    if (!record.has_head()) {
      add("output", true, false);
    }
    for (Json& place : out) {
      place["for_rescue"] = place.at("url") == record.flags.text("output");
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
  const FlagValues& flags = record.flags;
  Json out = {{"head", record.has_head() ? head_offer(record).slot.cloud : ""},
              {"islands", std::vector<std::string>(islands.begin(), islands.end())},
              {"stores", bucket_places(record)},
              {"hours", nullptr},
              {"has_cost_limit", flags.text("max-cost") != "none"}};
  if (flags.has("max-hours")) {
    out["hours"] = flags.number("max-hours");
  }
  for (const auto& [key, holder] :
       {std::pair("head_variables", Holder::kHead), {"node_variables", Holder::kNode}}) {
    out[key] = Json::object();
    for (const std::string& one : secrets_for(holder, flags)) {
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
    return Handover{secrets_for(Holder::kHead, record.flags)};
  }
  return ask_credentials("for_head", record, {{"home", home.string()}}).and_then(handover_of);
}

Result<Handover> handover_for_nodes(const RunRecord& record) {
  const auto on_nodes = [](const Json& place) { return place.at("on_nodes") == true; };
  const Json places = bucket_places(record);
  if (!needs_bridge(record) || std::none_of(places.begin(), places.end(), on_nodes)) {
    return Handover{secrets_for(Holder::kNode, record.flags)};
  }
  return ask_credentials("for_nodes", record).and_then(handover_of);
}

Result<Handover> handover_for_rescue(const RunRecord& record) {
  if (!rescues_to_output(record)) {
    return Handover{};
  }
  if (artifact::is_on_hub(record.output)) {
    return Handover{secrets_for(Holder::kHead, record.flags)};
  }
  return ask_credentials("for_rescue", record).and_then(handover_of);
}

Result<NewerLogin> find_newer_login(const RunRecord& record, const std::string& history) {
  const bool has_hub_token =
      std::ranges::any_of(secrets_for(Holder::kHead, record.flags),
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
              ask_credentials("check", record, {{"dry_run", record.flags.on("dry-run")}}));
  try {
    return HandoverCheck{answer.at("notes").get<std::vector<std::string>>(),
                         answer.at("names").get<std::vector<std::string>>()};
  } catch (const Json::exception&) {
    return fail(ErrorCode::kProtocol, "the Python helper process did not check the credentials");
  }
}

}  // namespace yeto::fleet
