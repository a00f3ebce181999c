// SPDX-License-Identifier: Apache-2.0
#include <algorithm>
#include <cmath>
#include <optional>

#include "launch.h"
#include "yeto/base/format.h"
#include "yeto/base/json_impl.h"
#include "yeto/base/process.h"
#include "yeto/fleet/control/inputs.h"
#include "yeto/fleet/run/commands.h"

namespace yeto::apps {
namespace {

using Json = nlohmann::ordered_json;

std::string dump(const Json& json) {
  return json.dump(2, ' ', false, Json::error_handler_t::replace) + "\n";
}

Json limits_json(const fleet::FlagValues& flags) {
  Json out = Json::object();
  for (const char* limit : {"total-steps", "epochs", "tokens", "local-steps"}) {
    out[limit] = flags.has(limit) ? Json(flags.integer(limit)) : Json(nullptr);
  }
  return out;
}

Json check_of(const fleet::RunRecord& record) {
  const Json check = Json::parse(record.check_json, nullptr, false);
  return check.is_object() ? check : Json(nullptr);
}

std::string count_text(const Json& check, const char* key) {
  const auto found = check.find(key);
  return found == check.end() || !found->is_number() ? "unknown" : found->dump();
}

std::string text_or_unknown(const Json& check, const char* key) {
  const auto found = check.find(key);
  return found == check.end() || !found->is_string() ? "unknown" : found->get<std::string>();
}

std::string text_of(const Json& value) {
  return value.is_string() ? value.get<std::string>() : value.is_null() ? "" : value.dump();
}

Json list_in(const Json& object, const char* key) {
  const Json list = object.is_object() ? object.value(key, Json()) : Json();
  return list.is_array() ? list : Json::array();
}

std::optional<std::int64_t> count_in(const Json& object, const char* key) {
  return whole_number<std::int64_t>(object.is_object() ? object.value(key, Json()) : Json());
}

}  // namespace

std::string plan_json(const fleet::RunRecord& record, const fleet::RunPaths& paths,
                      const std::vector<std::string>& warnings) {
  const Json stored = Json::parse(fleet::run_record_json(record));
  Json islands = stored["islands"];
  Json secrets = Json::array({record.has_nodes() ? "security/ca.pem" : "security/run.token"});
  for (std::size_t i = 0; i < islands.size(); ++i) {
    const int seat = static_cast<int>(i);
    const bool far = record.offers.contains(seat);
    const fleet::Slot& slot = far ? record.offers.at(seat).front().slot : record.islands[i];
    islands[i][far ? "flags" : "argv"] =
        far ? fleet::node_spec(record, seat, slot).flags : fleet::island_argv(record, paths, seat);
    islands[i]["env"] = fleet::island_env(record, slot);
    if (!record.has_nodes()) {
      secrets.push_back(strf("security/seat-{}.key", seat));
    }
  }
  if (!record.offers.empty()) {
    for (const std::string& one : fleet::secrets_for(
             record.has_head() ? fleet::Holder::kHead : fleet::Holder::kNode, record.flags)) {
      secrets.push_back(one.substr(0, one.find('=')));
    }
  }
  return dump({{"schema", "yeto.plan/1"},
               {"name", record.name},
               {"folder", paths.root.string()},
               {"output", stored["output"]},
               {"islands", islands},
               {"syncer", {{"argv", fleet::syncer_argv(record, paths, record.resumed > 0)}}},
               {"controller", {{"argv", {own_program(), "_controller", paths.root.string()}}}},
               {"secrets", secrets},
               {"limits", limits_json(record.flags)},
               {"flags", stored["flags"]},
               {"check", check_of(record)},
               {"warnings", warnings}});
}

std::string launched_json(const fleet::RunRecord& record, const fleet::RunPaths& paths,
                          const std::vector<std::string>& warnings) {
  return dump({{"schema", "yeto.launch/1"},
               {"name", record.name},
               {"run_id", record.run_id},
               {"folder", paths.root.string()},
               {"output", record.output.empty() ? Json(nullptr) : Json(record.output)},
               {"islands", record.islands.size()},
               {"limits", limits_json(record.flags)},
               {"check", check_of(record)},
               {"warnings", warnings}});
}

std::string check_lines(const std::string& check_json) {
  const Json check = Json::parse(check_json, nullptr, false);
  if (!check.is_object()) {
    return "";
  }
  std::string out =
      strf("  model     {}, {} parameters, vocabulary {}\n", text_or_unknown(check, "model_type"),
           count_text(check, "model_parameters"), count_text(check, "vocabulary"));
  out += strf("  data      {} rows, {} trainable, {} tokens, {} targets, masks by {}\n",
              count_text(check, "rows"), count_text(check, "trainable_rows"),
              count_text(check, "tokens"), count_text(check, "targets"),
              text_or_unknown(check, "mask_method"));
  for (const Json& line : list_in(check, "mixture")) {
    out += strf("  {:<9} {}\n", "", text_of(line));
  }
  out += strf("  held out  {} rows, {} targets\n", count_text(check, "heldout_rows"),
              count_text(check, "heldout_targets"));
  return out;
}

std::string check_digest(const std::string& check_json, const char* of) {
  const Json check = Json::parse(check_json, nullptr, false);
  return check.is_object() && check.contains(of) ? text_of(check[of]) : "";
}

std::string check_model_commit(const std::string& check_json) {
  const Json check = Json::parse(check_json, nullptr, false);
  return check.is_object() ? text_of(check.value("model_revision", Json())) : "";
}

std::string check_recipe(const std::string& check_json) {
  const Json check = Json::parse(check_json, nullptr, false);
  return check.is_object() ? check.value("recipe", Json()).dump() : "null";
}

std::optional<std::int64_t> planned_local_steps(const fleet::FlagValues& flags,
                                                const std::string& check_json) {
  const Json check = Json::parse(check_json, nullptr, false);
  if (const auto steps = count_in(check, "steps")) {
    return steps;
  }
  return flags.has("local-steps") ? std::optional(flags.integer("local-steps")) : std::nullopt;
}

std::vector<std::string> check_commits(const std::string& check_json) {
  const Json check = Json::parse(check_json, nullptr, false);
  std::vector<std::string> out;
  for (const Json& source : list_in(check, "sources")) {
    out.push_back(source.is_object() && source.contains("revision") ? text_of(source["revision"])
                                                                    : "");
  }
  return out;
}

std::vector<std::string> check_warnings(const std::string& check_json) {
  std::vector<std::string> out;
  const Json check = Json::parse(check_json, nullptr, false);
  if (!check.is_object()) {
    return out;
  }
  if (const std::int64_t without = count_in(check, "rows_without_target").value_or(0);
      without > 0) {
    std::string places;
    for (const Json& place : list_in(check, "rows_without_target_listed")) {
      places += (places.empty() ? "" : ", ") + text_of(place);
    }
    out.push_back(strf("{} rows have no target and are left out: {}", without, places));
  }
  for (const Json& warning : list_in(check, "warnings")) {
    out.push_back(text_of(warning));
  }
  return out;
}

}  // namespace yeto::apps
