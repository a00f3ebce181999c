// SPDX-License-Identifier: Apache-2.0
// Parts of `yeto launch`.
#pragma once

#include <filesystem>
#include <memory>
#include <optional>
#include <string>
#include <vector>

#include "yeto/base/result.h"
#include "yeto/fleet/run/registry.h"
#include "yeto/fleet/run/run_record.h"
#include "yeto/fleet/spec/flags.h"
#include "yeto/lineage/parent.h"

namespace yeto::apps {

// Makes paths absolute and finds everything about files, output and name that would refuse the
// launch. Only looks; creates nothing.
std::vector<fleet::FlagError> check_places(fleet::FlagValues& values,
                                           const fleet::Registry& registry);

// The part of it about rows: --data, --val-data and --template-arg.
void check_sources(fleet::FlagValues& values, std::vector<fleet::FlagError>& errors);
// After the learner's check: model and data of the Hub are named by the commit that it has read, so
// that an island that is started again reads the same.
void pin_sources(fleet::FlagValues& values, const std::string& check_json);

// What is wrong with the flags about machines. Asks no network.
std::vector<fleet::FlagError> machine_conflicts(fleet::FlagValues& flags);
// Gives the record its islands, their offers and the controller's place, and checks that clouds and
// hosts let us in. `table`: the offers, for people. Creates nothing.
std::vector<fleet::FlagError> settle_fleet(fleet::RunRecord& record, std::string& table,
                                           std::vector<std::string>& notes);
bool costs_money(const fleet::RunRecord& record);

// What a run begins from, if not from its model alone.
struct Begin {
  std::string mode;  // "resume" or "branch"
  lineage::Parent parent;
  artifact::Manifest child;                              // what its lineage makes of the result's
  std::shared_ptr<const std::filesystem::path> scratch;  // removed with the last owner
};
// Finds what --resume-from or --branch-from names and lets the learner begin with it. Nothing
// without them. Errors of lineage::open_parent; kConflict for a parent that does not fit the line.
Result<std::optional<Begin>> find_begin(fleet::FlagValues& flags, std::size_t islands);
// After the learner's check: each difference that keeps the run from going on with the parent.
// Those that do not are notes.
Result<std::vector<fleet::FlagError>> compare_with_parent(Begin& begin,
                                                          const fleet::RunRecord& record,
                                                          std::vector<std::string>& notes);
// Into the run's folder, where islands that are started again find it.
Status keep_parent(const Begin& begin, const fleet::RunPaths& paths, fleet::FlagValues& flags);

// Goes on with the run that --resume-run names.
int resume_run(fleet::ParsedLine line);

// Starts the controller, here or on a new head, and waits until it has the run. kUnreachable, with
// the controller's last words, if it does not take it.
Status start_controller(const fleet::RunRecord& record, const fleet::RunPaths& paths);
// The same for a run that is nobody's yet: if there is no controller, it ends as failed.
Status hand_over(const fleet::RunRecord& record, const fleet::RunPaths& paths);

// Nothing if the name is free; a claim whose run is over, or whose launch died, does not hold it.
std::optional<fleet::FlagError> busy_name(const fleet::Registry& registry, const std::string& name);

// Model and data, by the learner itself. The check's JSON object, or the learner's refusals.
struct LearnerCheck {
  std::string json;
  std::vector<fleet::FlagError> errors;
  std::string text;  // of the refusal, as the learner printed it
  int exit = 0;
};
// Says on stderr how far the token cache is that it makes for the islands.
LearnerCheck check_with_learner(const fleet::RunRecord& record);
// Shows the refusals of a check and gives the exit code.
int report(const LearnerCheck& check, bool json);

// The plan that --dry-run prints.
std::string plan_json(const fleet::RunRecord& record, const fleet::RunPaths& paths,
                      const std::vector<std::string>& warnings);
// The answer of launch with -o json.
std::string launched_json(const fleet::RunRecord& record, const fleet::RunPaths& paths,
                          const std::vector<std::string>& warnings);
// What a person sees of a run that "is started" or "goes on".
void print_started(const fleet::RunRecord& record, const fleet::RunPaths& paths,
                   const std::vector<std::string>& warnings, std::string_view how);
// Lines about model and data for people, from the check.
std::string check_lines(const std::string& check_json);
// Of "cache" (the rows as they will be trained), "tokenizer" or "template"; empty if it does not
// say.
std::string check_digest(const std::string& check_json, const char* of);
// By what the run will train, as JSON; null if the check does not say.
std::string check_recipe(const std::string& check_json);
// Optimizer steps an island will make by --local-steps and by what the check says; nothing if
// neither limits the run.
std::optional<std::int64_t> planned_local_steps(const fleet::FlagValues& flags,
                                                const std::string& check_json);
// The commit of each source in the order of the line; empty for those that are not of the Hub.
std::vector<std::string> check_commits(const std::string& check_json);
// The same of the model.
std::string check_model_commit(const std::string& check_json);
// Notices of the check (rows left out, doubtful settings).
std::vector<std::string> check_warnings(const std::string& check_json);

}  // namespace yeto::apps
