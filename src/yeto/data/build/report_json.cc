// SPDX-License-Identifier: Apache-2.0
#include "yeto/base/files.h"
#include "yeto/base/format.h"
#include "yeto/base/json_impl.h"
#include "yeto/data/build/report.h"

namespace yeto::data {
namespace {

Json rules_json(const RuleReport& rules) {
  Json out = Json::array();
  for (std::size_t i = 0; i < kRules; ++i) {
    const RuleCount& count = rules.of(static_cast<Rule>(i));
    if (count.noted + count.dropped == 0) {
      continue;
    }
    Json first = Json::array();
    for (const RuleEntry& entry : count.first) {
      first.push_back({{"row", entry.place.text},
                       {"verdict", entry.verdict == Verdict::kDrop ? "drop" : "note"},
                       {"text", entry.text}});
    }
    out.push_back({{"rule", rule_name(static_cast<Rule>(i))},
                   {"noted", count.noted},
                   {"dropped", count.dropped},
                   {"first", std::move(first)}});
  }
  return out;
}

Json unused_json(const RuleReport& rules) {
  Json out = Json::array();
  for (const UnusedField& field : rules.unused()) {
    out.push_back({{"field", field.name},
                   {"rows", field.rows},
                   {"first", field.first.text},
                   {"affects_training", field.affects_training},
                   {"text", field.text()}});
  }
  return out;
}

Json fetched_json(const std::vector<SourceFile>& files) {
  Json out = Json::array();
  for (const SourceFile& file : files) {
    out.push_back({{"name", file.name},
                   {"bytes", file.bytes},
                   {"etag", or_null(file.tag)},
                   {"sha256", hex(file.digest)}});
  }
  return out.empty() ? Json() : out;
}

std::string estimate_text(const CacheMeta& meta) {
  if (meta.imputed_rows == 0) {
    return "";
  }
  return strf("token counts are an estimate from a sample of {} of {} rows; a launch counts all",
              meta.rules.read() - meta.imputed_rows, meta.rules.read());
}

Json lengths_json(const FittedData& data) {
  const LengthReport& report = data.lengths;
  const SplitCounts& split = data.meta.split;
  Json lost = Json::object();
  for (std::size_t i = 0; i < kLosses; ++i) {
    if (report.lost[i] > 0) {
      lost[std::string(loss_name(static_cast<Loss>(i)))] = {{"rows", report.lost[i]},
                                                            {"first", report.listed[i]}};
    }
  }
  return {{"seq_len", data.seq_len},
          {"overlong", data.overlong},
          {"rows_above", report.above},
          {"samples", report.samples},
          {"tokens", report.sample_tokens},
          {"targets", report.sample_targets},
          {"lost", std::move(lost)},
          {"all_targets", data.all_targets()},
          {"trained_share", data.trained_share()},
          {"split_rows", split.rows},
          {"parts", split.parts},
          {"shortened_outputs", split.shortened_outputs},
          {"shortened_others", split.shortened_others},
          {"share_text", trained_share_text(data)},
          {"split_text", or_null(split_text(split))},
          {"estimate_text", or_null(estimate_text(data.meta))},
          {"problem", or_null(data.problem)},
          {"remedy", or_null(data.remedy)}};
}

}  // namespace

std::string summary_json(const DataSummary& summary, const FittedData* fitted) {
  Json sources = Json::array();
  for (const SourceSums& source : summary.sources) {
    const SourceWord& word = source.word;
    const EpochShare& share = source.share;
    sources.push_back(
        {{"source", word.text},
         {"format", source.format},
         {"prompt_format", or_null(source.prompt_format)},
         {"revision", or_null(source.revision)},
         {"files", fetched_json(source.fetched)},
         {"held_out", word.held_out},
         {"weight", or_null(word.weight)},
         {"repeat", word.repeat},
         {"rows", source.rows},
         {"tokens", source.tokens},
         {"targets", source.targets},
         {"share", {{"rows", share.rows}, {"tokens", share.tokens}, {"targets", share.targets}}}});
  }
  Json out{{"schema", "yeto.data/1"},
           {"cache", summary.cache},
           {"found", summary.found},
           {"digest", summary.digest},
           {"rows_read", summary.rows_read},
           {"source_rows", summary.source_rows},
           {"rows", summary.counts.rows},
           {"tokens", summary.counts.tokens},
           {"targets", summary.counts.targets},
           {"unexpanded_tokens", summary.meta.unexpanded_tokens},
           {"images", summary.images},
           {"image_tokens", summary.image_tokens},
           {"image_tokens_max", summary.image_tokens_max},
           {"heldout_rows", summary.held_out_rows},
           {"heldout_targets", summary.held_out_targets},
           {"lengths",
            {{"p50", summary.meta.p50},
             {"p90", summary.meta.p90},
             {"p99", summary.meta.p99},
             {"longest", summary.longest()}}},
           {"mask_method", summary.meta.mask_method},
           {"differing_turns", 0},
           {"straddling_tokens", 0},
           {"sources", std::move(sources)},
           {"mixture", summary.mixture},
           {"prompt_format", or_null(summary.prompt_format)},
           {"prompt_lines", summary.prompt_lines},
           {"rules", rules_json(summary.meta.rules)},
           {"unused_fields", unused_json(summary.meta.rules)},
           {"warnings", summary.warnings}};
  if (fitted != nullptr) {
    out["at_seq_len"] = lengths_json(*fitted);
  }
  return json_document(out);
}

std::optional<BuildProgress> parse_progress(std::string_view line) {
  const Json json = try_parse_json(line);
  if (!json.is_object() || json.value("event", Json()) != "data") {
    return std::nullopt;
  }
  const auto number = [&](const char* key) { return number_in(json, key).value_or(0); };
  const auto count = [&](const char* key) {
    return whole_number<std::uint64_t>(json.value(key, Json())).value_or(0);
  };
  BuildProgress out;
  out.waiting = json.value("waiting", Json()) == true;
  out.bytes = count("bytes");
  out.bytes_total = count("bytes_total");
  out.rows = count("rows");
  out.tokens = count("tokens");
  out.dropped = count("dropped");
  out.seconds = number("tokens_per_s") > 0 ? number("tokens") / number("tokens_per_s") : 0;
  return out;
}

std::string files_json(const std::vector<CacheFile>& files) {
  Json list = Json::array();
  for (const CacheFile& file : files) {
    list.push_back({{"path", file.path.string()},
                    {"bytes", file.bytes},
                    {"used_at", file.used_at},
                    {"in_use", file.in_use},
                    {"sources", source_names(file.path)}});
  }
  return json_document({{"schema", "yeto.data-caches/1"}, {"caches", std::move(list)}});
}

std::string source_names(const std::filesystem::path& cache) {
  constexpr std::size_t kNamed = 3;
  if (const Result<std::string> label = read_text_file(cache / "label")) {
    return *label;  // A cache of a diffusion run.
  }
  const Json json = try_parse_json(read_text_file(names_file(cache)).value_or(""));
  std::vector<std::string> names;
  for (const Json& source : member(json, "sources")) {
    for (const Json& name : member(source, "files")) {
      names.push_back(name.is_string() ? name.get<std::string>() : "?");
    }
  }
  std::string out;
  for (std::size_t i = 0; i < std::min(names.size(), kNamed); ++i) {
    out += (i == 0 ? "" : ", ") + names[i];
  }
  return names.empty()           ? "-"
         : names.size() > kNamed ? strf("{} and {} others", out, names.size() - kNamed)
                                 : out;
}

}  // namespace yeto::data
