// SPDX-License-Identifier: Apache-2.0
// One function for each command. Each returns the exit code.
#pragma once

#include "cli.h"

namespace yeto::apps {

// These get their parsed command line.
ops::Outcome<int> run_status(const VerbLine& line);
ops::Outcome<int> run_compare(const VerbLine& line);
ops::Outcome<int> run_logs(const VerbLine& line);
ops::Outcome<int> run_stop_run(const VerbLine& line);
ops::Outcome<int> run_down(const VerbLine& line);
ops::Outcome<int> run_ssh(const VerbLine& line);
ops::Outcome<int> run_sweep(const VerbLine& line);
ops::Outcome<int> run_doctor(const VerbLine& line);
ops::Outcome<int> run_sim(const VerbLine& line);
ops::Outcome<int> run_verify(const VerbLine& line);
ops::Outcome<int> run_plot(const VerbLine& line);
ops::Outcome<int> run_sign(const VerbLine& line);
ops::Outcome<int> run_export(const VerbLine& line);
ops::Outcome<int> run_merge(const VerbLine& line);
ops::Outcome<int> run_chat(const VerbLine& line);
ops::Outcome<int> run_eval(const VerbLine& line);
ops::Outcome<int> run_generate(const VerbLine& line);
ops::Outcome<int> run_serve(const VerbLine& line);
ops::Outcome<int> run_shape(const VerbLine& line);
ops::Outcome<int> run_codex_traces(const VerbLine& line);
ops::Outcome<int> run_rl_export(const VerbLine& line);
ops::Outcome<int> run_stage1(const VerbLine& line);
ops::Outcome<int> run_diffusion_sample(const VerbLine& line);
ops::Outcome<int> run_diffusion_export(const VerbLine& line);
ops::Outcome<int> run_sample_remote(const VerbLine& line);
// `yeto data check`, `stats` or `preview` with --model-kind diffusion.
ops::Outcome<int> run_media_data(config::Verb verb, const VerbLine& line);
// These parse it themselves; argv[0] is the command's name.
int run_launch(int argc, char** argv);
int run_join(int argc, char** argv);
int run_syncer(int argc, char** argv);
int run_learner(int argc, char** argv);
int run_dashboard(int argc, char** argv);
int run_data(int argc, char** argv);
int run_diffusion(int argc, char** argv);
int run_rl(int argc, char** argv);
int run_rl_ssh(int argc, char** argv);
// Started by other verbs, not shown in the overview.
int run_controller(int argc, char** argv);
int run_node(int argc, char** argv);
int run_follow(int argc, char** argv);
int run_view(int argc, char** argv);
int run_finish(int argc, char** argv);
int run_send(int argc, char** argv);
int run_upload(int argc, char** argv);

}  // namespace yeto::apps
