// SPDX-License-Identifier: Apache-2.0
// `yeto codex-traces`: training rows from the logs of agents.
#include <algorithm>
#include <cstdio>
#include <thread>

#include "verbs.h"
#include "yeto/base/files.h"
#include "yeto/base/words.h"
#include "yeto/data/traces/convert.h"

namespace yeto::apps {
namespace {

// What the flags cannot say one by one.
std::vector<config::FlagError> conflicts_of(const config::FlagValues& values) {
  std::vector<config::FlagError> out;
  const auto refuse = [&](std::string_view flag, std::string what, std::string why,
                          std::string hint) {
    out.push_back(fleet::flag_error(ErrorCode::kConflict, std::string(flag), std::move(what),
                                    std::move(why), {std::move(hint)}));
  };
  const bool asks = values.given("backfill");
  if (!values.on("redact") && !values.on("yes")) {
    refuse("--no-redact", "--no-redact needs --yes",
           "keys, passwords and names would stay in the dataset, and a model could memorize them",
           "add --yes if the logs contain no secrets");
  }
  if (!values.on("redact") && values.given("redact-also")) {
    refuse("--redact-also", "--redact-also and --no-redact exclude each other", "",
           "remove one of them");
  }
  if (asks && !values.on("redact")) {
    refuse("--backfill", "--backfill and --no-redact exclude each other",
           "the conversations are sent to the endpoint", "remove --no-redact");
  }
  if (asks && values.text("reasoning") != "keep") {
    refuse("--backfill", "--backfill needs --reasoning keep",
           "without it, reasoning is removed from the rows", "add --reasoning keep");
  }
  if (asks != values.given("backfill-model")) {
    refuse("--backfill-model", "--backfill and --backfill-model must be used together", "",
           asks ? "add --backfill-model NAME" : "add --backfill URL");
  }
  if (!asks && values.given("api-key-env")) {
    refuse("--api-key-env", "--api-key-env needs --backfill", "", "remove it");
  }
  return out;
}

// The patterns of a file, one a line.
Status add_patterns(const std::string& path, std::vector<std::string>& patterns) {
  YETO_ASSIGN(const std::string text, read_text_file(path));
  for (std::string& line : split(text, '\n')) {
    line.erase(line.find_last_not_of(" \t\r") + 1);
    if (!line.empty() && line.front() != '#') {
      patterns.push_back(std::move(line));
    }
  }
  return Unit{};
}

Result<data::TraceOptions> options_of(const VerbLine& line) {
  const config::FlagValues& values = line.values;
  data::TraceOptions out;
  out.inputs = line.words;
  out.out = values.text("out");
  out.report = values.text("report");
  out.tools = values.text("tools");
  out.keep_reasoning = values.text("reasoning") == "keep";
  out.include_failures = values.on("include-failures");
  out.output_chars_max = static_cast<std::uint64_t>(values.integer("max-output-chars"));
  out.part_tokens = static_cast<std::uint64_t>(values.integer("max-tokens-hint"));
  out.redact = values.on("redact");
  for (const std::string& path : values.list("redact-also")) {
    YETO_TRY(add_patterns(path, out.redact_also));
  }
  out.dedup = values.text("dedup") == "on";
  out.strict = values.on("strict");
  out.backfill_url = values.text("backfill");
  out.backfill_model = values.text("backfill-model");
  out.api_key_env = values.text("api-key-env");
  out.threads = static_cast<std::size_t>(values.integer("threads"));
  out.threads = out.threads == 0 ? std::max(1U, std::thread::hardware_concurrency()) : out.threads;
  out.cancelled = interrupted;
  return out;
}

Result<std::string> convert(const VerbLine& line) {
  YETO_ASSIGN(const data::TraceOptions options, options_of(line));
  YETO_ASSIGN(const data::TracesReport report, data::convert_traces(options));
  return line.json ? data::report_json(report) : data::report_text(report);
}

}  // namespace

ops::Outcome<int> run_codex_traces(const VerbLine& line) {
  YETO_TRY(ops::fail_if_any({conflicts_of(line.values)}));
  catch_interrupt();
  return print_result(convert(line));
}

}  // namespace yeto::apps
