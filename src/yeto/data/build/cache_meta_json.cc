// SPDX-License-Identifier: Apache-2.0
#include <algorithm>
#include <limits>

#include "yeto/base/format.h"
#include "yeto/base/json_impl.h"
#include "yeto/data/build/cache_meta.h"

namespace yeto::data {
namespace {

Json rule_counts_json(const RuleReport& rules) {
  Json out = Json::object();
  for (std::size_t i = 0; i < kRules; ++i) {
    const auto rule = static_cast<Rule>(i);
    const RuleCount& count = rules.of(rule);
    if (count.noted + count.dropped == 0) {
      continue;
    }
    Json first = Json::array();
    for (const RuleEntry& entry : count.first) {
      first.push_back({entry.place.source, entry.place.file, entry.place.number,
                       entry.verdict == Verdict::kDrop, entry.text});
    }
    out[std::string(rule_name(rule))] = {
        {"noted", count.noted}, {"dropped", count.dropped}, {"first", std::move(first)}};
  }
  return out;
}

std::vector<std::uint32_t> most_frequent_first(const std::map<std::uint32_t, std::uint64_t>& ids) {
  std::vector<std::uint32_t> out;
  out.reserve(ids.size());
  for (const auto& entry : ids) {
    out.push_back(entry.first);
  }
  std::stable_sort(out.begin(), out.end(),
                   [&](std::uint32_t a, std::uint32_t b) { return ids.at(a) > ids.at(b); });
  return out;
}

Json unused_meta(const RuleReport& rules) {
  Json out = Json::array();
  for (const UnusedField& field : rules.unused()) {
    out.push_back({{"name", field.name},
                   {"rows", field.rows},
                   {"affects_training", field.affects_training},
                   {"similar", field.similar},
                   {"first", {field.first.source, field.first.file, field.first.number}}});
  }
  return out;
}

RowPlace place_of(const Json& entry, const std::vector<Source>& sources) {
  RowPlace out{entry.at(0).get<std::uint32_t>(), entry.at(1).get<std::uint32_t>(),
               entry.at(2).get<std::uint64_t>(), ""};
  const bool known = out.source < sources.size() && out.file < sources[out.source].files.size();
  out.text = known ? strf("{}:{}", sources[out.source].files[out.file].name, out.number)
                   : strf("source {}, file {}, row {}", out.source, out.file, out.number);
  return out;
}

void read_rules(const Json& json, const std::vector<Source>& sources, RuleReport& out) {
  for (const auto& [name, count] : json.items()) {
    const std::optional<Rule> rule = rule_of(name);
    if (!rule) {
      continue;  // of a later version
    }
    std::uint64_t left[2] = {count.at("noted").get<std::uint64_t>(),
                             count.at("dropped").get<std::uint64_t>()};
    for (const Json& entry : count.at("first")) {
      const bool dropped = entry.at(3).get<bool>();
      out.add(*rule, dropped ? Verdict::kDrop : Verdict::kNote, place_of(entry, sources),
              entry.at(4).get<std::string>());
      left[dropped ? 1 : 0] -= left[dropped ? 1 : 0] > 0 ? 1 : 0;
    }
    // The others are only counted: a place behind all rows keeps them off the list.
    const RowPlace last{std::numeric_limits<std::uint32_t>::max(), 0, 0, ""};
    for (const Verdict verdict : {Verdict::kNote, Verdict::kDrop}) {
      for (std::uint64_t i = 0; i < left[verdict == Verdict::kDrop ? 1 : 0]; ++i) {
        out.add(*rule, verdict, last, "");
      }
    }
  }
}

}  // namespace

std::uint32_t length_quantile(const std::map<std::uint32_t, std::uint64_t>& lengths, double share) {
  std::uint64_t rows = 0;
  for (const auto& [tokens, count] : lengths) {
    rows += count;
  }
  std::uint64_t below = 0;
  for (const auto& [tokens, count] : lengths) {
    below += count;
    if (static_cast<double>(below) >= share * static_cast<double>(rows)) {
      return tokens;
    }
  }
  return 0;
}

std::string meta_json(std::string_view recipe_json, const Greeting& greeting, const Tally& tally,
                      const RuleReport& rules) {
  Json self_test = Json::array();
  for (const SelfTest& test : greeting.self_test) {
    self_test.push_back({{"name", test.name}, {"ok", test.ok}, {"text", test.text}});
  }
  Json out({{"recipe", parse_json(recipe_json)},
            {"mask_method", greeting.method},
            {"begin_id", greeting.begin_id ? Json(*greeting.begin_id) : Json(nullptr)},
            {"stop_ids", greeting.stop_ids},
            {"trained_stop_ids", most_frequent_first(tally.ends)},
            {"chat_rows", tally.chat_rows},
            {"self_test", std::move(self_test)},
            {"rows_read", rules.read()},
            {"source_rows", tally.source_rows},
            {"rules", rule_counts_json(rules)},
            {"unused_fields", unused_meta(rules)},
            {"unexpanded_tokens", tally.unexpanded_tokens},
            {"lengths",
             {{"p50", length_quantile(tally.lengths, 0.5)},
              {"p90", length_quantile(tally.lengths, 0.9)},
              {"p99", length_quantile(tally.lengths, 0.99)}}}});
  // These are left out if they are 0.
  if (const SplitCounts& split = tally.split; split.rows > 0) {
    out["split"] = {{"rows", split.rows},
                    {"parts", split.parts},
                    {"longest", split.longest},
                    {"shortened_outputs", split.shortened_outputs},
                    {"shortened_others", split.shortened_others}};
  }
  if (tally.dropped_targets > 0) {
    out["dropped_targets"] = tally.dropped_targets;
  }
  if (!tally.template_fit.empty()) {
    out["template_fit"] = tally.template_fit;
  }
  if (tally.imputed_rows > 0) {
    out["imputed_rows"] = tally.imputed_rows;
  }
  for (const auto& [source, rows] : tally.teachers) {
    out["teachers"][std::to_string(source)] = rows;
  }
  return canonical_json(out);
}

Result<CacheMeta> parse_meta(std::string_view text, const std::vector<Source>& sources) {
  const Json json = try_parse_json(text);
  try {
    CacheMeta out;
    out.mask_method = json.at("mask_method").get<std::string>();
    out.source_rows = json.at("source_rows").get<std::uint64_t>();
    out.unexpanded_tokens = json.at("unexpanded_tokens").get<std::uint64_t>();
    out.p50 = json.at("lengths").at("p50").get<std::uint32_t>();
    out.p90 = json.at("lengths").at("p90").get<std::uint32_t>();
    out.p99 = json.at("lengths").at("p99").get<std::uint32_t>();
    for (const Json& source : json.at("recipe").at("sources")) {
      out.formats.push_back(source.at("format").get<std::string>());
    }
    for (const Json& test : json.at("self_test")) {
      out.self_test.push_back({test.at("name").get<std::string>(), test.at("ok").get<bool>(),
                               test.at("text").get<std::string>()});
    }
    out.chat_rows = json.value("chat_rows", std::uint64_t{0});
    out.dropped_targets = json.value("dropped_targets", std::uint64_t{0});
    out.imputed_rows = json.value("imputed_rows", std::uint64_t{0});
    if (const auto split = json.find("split"); split != json.end()) {
      out.split = {split->at("rows").get<std::uint64_t>(), split->at("parts").get<std::uint64_t>(),
                   split->at("longest").get<std::uint32_t>(),
                   split->at("shortened_outputs").get<std::uint64_t>(),
                   split->at("shortened_others").get<std::uint64_t>()};
    }
    out.rules.count_read(json.at("rows_read").get<std::uint64_t>());
    read_rules(json.at("rules"), sources, out.rules);
    for (const Json& field : json.value("unused_fields", Json::array())) {
      out.rules.add_unused(
          {{field.at("name").get<std::string>(), field.at("rows").get<std::uint64_t>(),
            field.at("affects_training").get<bool>(), field.at("similar").get<std::string>(),
            place_of(field.at("first"), sources)}});
    }
    return out;
  } catch (const Json::exception& problem) {
    return fail(ErrorCode::kDamaged,
                strf("the metadata of the token cache is corrupt: {}", problem.what()), "",
                "delete the cache file; it is rebuilt automatically");
  }
}

std::string names_json(const std::vector<Source>& sources) {
  Json list = Json::array();
  for (const Source& source : sources) {
    Json files = Json::array();
    for (const SourceFile& file : source.files) {
      files.push_back(file.name);
    }
    list.push_back({{"files", std::move(files)}});
  }
  return canonical_json({{"sources", std::move(list)}});
}

}  // namespace yeto::data
