// SPDX-License-Identifier: Apache-2.0
#include "yeto/config/commands.h"

#include <algorithm>

namespace yeto::config {
namespace {

// clang-format off
constexpr Command kCommands[] = {
{kLaunch, "launch", "start a training run on one or more islands",
"yeto launch --gpu FLEET --model MODEL --data SRC [flags] | yeto launch --resume-run NAME",
R"(An island is a group of devices that trains together; a syncer merges the islands' updates. Flags,
model, data and output are checked before anything starts. The run then continues in the background
until it reaches its first limit (--epochs, --tokens, --max-steps or --total-steps).
)",
R"(  # LoRA on this machine, on two islands with one CPU core each
  yeto launch --gpu local:1xcpu,local:1xcpu --model ./model --data chat.jsonl --output ./adapter
  # Reinforcement learning (GRPO) on math problems
  yeto launch --training-mode rl --gpu aws:8xh100 --model ./m --data q.jsonl --reward-function math
  # QLoRA for an image model, from pictures with captions, on the GPUs of your own server
  yeto launch --model-kind diffusion --gpu ssh:me@box1 --model flux --data ./images --load-in-4bit
  # Full fine-tuning on spot instances in two clouds
  yeto launch --gpu aws:8xh100,gcp:8xh100 --spot --model qwen3-8b --data chat.jsonl --tuning full
  # Continued pretraining on plain text, on the best fleet for 50 dollars per hour
  yeto launch --budget 50 --model qwen3-8b --data 'text/*.jsonl' --tuning full --tokens 1B
)",
"gpu model data data-columns val-rows val-data output name training-mode branch-from tuning "
"load-in-4bit lora-r lr epochs max-steps seq-len batch-examples budget max-cost config wait dry-run"},

{kStatus, "status", "show the status of one run, or list all runs",
"yeto status [NAME] [flags]",
R"(NAME is the name of the run or of its directory (NAME.RUN6). Unknown values are shown as "-", or
as null in JSON.
)",
R"(  yeto status yeto
  yeto status --watch -o jsonl
  yeto status --tape ~/.yeto/runs/yeto/events/syncer.jsonl
)"},

{kCompare, "compare", "compare the results of runs, and name the best one",
"yeto compare [RUN...] [flags]",
R"(RUN is a name or a run directory; without any, the 10 newest runs are compared. Shows the held-out
score of each delivered result, its paired 95 % interval against the best run, the settings that
differ, time and cost. Only runs with the same held-out rows and metric are ranked.
)",
"  yeto compare lr1e-4 lr1e-3 lr1e-2\n"},

{kLogs, "logs", "show the logs of a run",
"yeto logs NAME [flags]",
R"(Works during and after the run. Each line is labeled with the process that wrote it. For --since,
a line without a timestamp belongs to the line before it.
)",
"  yeto logs yeto --island 0 --tail 20 -f\n"},

{kDashboardServe, "dashboard serve", "serve a live, read-only page of one run, or of all runs",
"yeto dashboard serve [RUN] [flags]",
R"(RUN is a name or a run directory. Prints the address of the page, which includes an access token,
and serves it on loopback until Ctrl-C. From another machine, forward the port with ssh -L.
)",
R"(  yeto dashboard serve yeto
  yeto dashboard serve --port 8787
)"},

{kDashboardExport, "dashboard export", "save the dashboard of a run as one HTML file",
"yeto dashboard export RUN --out FILE.html [flags]",
R"(The file opens without a network. It includes the last lines of the logs and recent RL rollouts, so
read it before you share it.
)",
"  yeto dashboard export yeto --out yeto.html --compare baseline\n"},

{kDashboardMirror, "dashboard mirror", "keep a local copy of a remote run's events and logs",
"yeto dashboard mirror HOST:RUN --out DIR [flags] | yeto dashboard mirror RUN [flags]",
R"(HOST:RUN is a run that was launched on another machine, which needs sshd and rsync. RUN alone is a
run on a head node or in a control store, and is copied into its local run directory. The command
retries after a lost connection, continues an earlier copy, and exits when the run has ended.
)",
R"(  yeto dashboard mirror me@box1:yeto --out ./yeto-copy
  yeto dashboard mirror yeto --control-store s3://bucket/runs
)"},

{kStopRun, "stop-run", "stop a run gracefully and save its result",
"yeto stop-run NAME [flags]",
R"(Stores the request in the run directory and waits for the controller to confirm it. Exits with 75
if it does not confirm in time; the request stays pending.
)",
"  yeto stop-run yeto\n"},

{kDown, "down", "terminate all processes and machines of a run",
"yeto down NAME [flags]",
R"(Works in any state and is safe to repeat. The run directory, with logs, tape and checkpoint, is
kept. To save the result of training, use yeto stop-run instead. Exits with 5, and lists them, if
some processes or machines cannot be confirmed as terminated.
)",
"  yeto down yeto\n"},

{kShell, "ssh", "open a shell on a machine of a run, or run a command there",
"yeto ssh NAME [flags] [-- COMMAND...]",
R"(The shell starts in the node's folder, with the run's Python on its PATH. Launch with --keep to have
the machines after the run's end too; they do not count as unused while a shell is open. Exits with
the exit code of the command.
)",
R"(  yeto ssh yeto
  yeto ssh yeto --island 1 -- nvidia-smi
  yeto ssh yeto --head
)"},

{kJoin, "join", "add this machine to a run, or issue a ticket for another machine",
"yeto join @FILE | - | TICKET [flags]\n       yeto join NAME --issue [flags]",
R"(The run must have been launched with --external-learners. This machine downloads flags, model and
data from the run, needs no open port, and leaves on Ctrl-C. Join only runs whose owner you would
trust with your user account.
)",
R"(  yeto join yeto --issue > ticket
  yeto join @ticket
  yeto join @ticket --gpu '8xh100[tp=2]' --backend megatron
)"},

{kSweep, "sweep", "find and terminate orphaned machines",
"yeto sweep [flags]",
R"(Queries the clouds, and the hosts in hosts.yaml and in all runs. A machine is live if its run is
active, an orphan if its run has ended, and unknown if this machine has no record of its run.
)",
"  yeto sweep --clouds aws,ssh --terminate\n"},

{kDoctor, "doctor", "check packages, credentials and hosts, and suggest fixes",
"yeto doctor [flags]",
"Exits with 1 if training on this machine, or anything that a flag names, would fail.\n",
"  yeto doctor --gpu ssh:box1+box2,aws:8xh100 --store s3://bucket/runs\n"
"  yeto doctor --self-test\n"
"  yeto doctor --self-test --backend mlx\n"},

{kShape, "shape", "estimate memory, speed and cost of a fleet, or find the best fleet",
"yeto shape --model MODEL --gpu FLEET [flags]\n"
"       yeto shape --model MODEL --budget USD | --flops N | --tokens N [flags]",
R"(Accepts every flag of yeto launch. It starts nothing and needs neither --data nor model weights,
unless --apply is given. With --data it also says what the whole job costs and how long it takes.
Clouds with credentials are queried for prices and availability; otherwise built-in prices are used.
Exits with 1 if the model does not fit or no fleet meets the target.
)",
R"(  yeto shape --model llama31-8b --gpu 'aws:8xh100,2*modal:8xh200'
  yeto shape --model llama31-8b --tokens 1B --max-hours 12
  yeto shape --model ./SmolLM2-135M-Instruct --gpu local:1xcpu,local:1xcpu
)",
"model gpu budget tokens max-hours max-cost clouds gpus spot tuning load-in-4bit seq-len top explain apply"},

{kDataCheck, "data check", "check a dataset for invalid rows",
"yeto data check --model MODEL --data SRC [flags]",
R"(Each check reports how many rows it flagged or dropped, and the first of them as FILE:ROW. Exits
with 65 if the dataset is rejected. A run reuses the token cache that this command builds.
)",
"  yeto data check --model ./SmolLM2-135M-Instruct --data rows.jsonl --max-dropped 1%\n"},

{kDataStats, "data stats", "count the rows, tokens and trained tokens of a dataset",
"yeto data stats --model MODEL --data SRC [flags]",
"The numbers come from the token cache, which is built if it does not exist.\n",
"  yeto data stats --model ./SmolLM2-135M-Instruct --data chat.jsonl --data 'more/*.jsonl.zst'\n"},

{kDataPreview, "data preview", "show rendered examples with their loss mask",
"yeto data preview --model MODEL --data SRC [--rows N | --row N | --rule NAME] [flags]",
R"(Tokens that count in the loss are colored, or enclosed in ⟦ and ⟧ where color is not available.
Needs only the tokenizer files, not the weights. With --model-kind diffusion it writes a contact
sheet of the images as they are trained, with their captions.
)",
"  yeto data preview --model ./SmolLM2-135M-Instruct --data rows.jsonl --rows 2\n"},

{kDataBuild, "data build", "tokenize a dataset ahead of a run",
"yeto data build --model MODEL --data SRC [flags]",
"Prints the path of the token cache. A run with the same data, model and flags reuses it.\n",
"  yeto data build --model ./SmolLM2-135M-Instruct --data rows.jsonl --val-rows 200\n"},

{kDataLs, "data ls", "list the token caches",
"yeto data ls [flags]",
"The most recently used cache comes first.\n",
"  yeto data ls\n"},

{kDataGc, "data gc", "delete the least recently used token caches",
"yeto data gc [flags]",
"Deletes caches until their total size is within --cache-max. Caches that are in use are kept.\n",
"  yeto data gc --cache-max 20GB\n"},

{kRlPpo, "rl", "experimental: train with PPO in one process, on rewards from a CyberGym server",
"yeto rl --model MODEL --tasks PATH --output DIR [flags]",
R"(Each response is submitted as an input file, and gets reward 1 if the task's program crashes. A
failure of the server is no reward. You run the server yourself. It executes untrusted inputs, so
keep it on a private network. Ctrl-C saves what has been trained.
)",
"  yeto rl --model ./model --tasks ./tasks --output out --total-steps 20\n"},

{kRlLedger, "rl ledger", "show what became of every group of samples in an RL run",
"yeto rl ledger NAME [flags]",
R"(A group is the responses to one prompt. Each group that the trainer received is trained, filtered,
stale, duplicate, failed, invalid or still waiting. Exits with 82 if these do not add up.
)",
"  yeto rl ledger yeto\n"},

{kRlSamples, "rl samples", "show or export the samples of an RL run",
"yeto rl samples NAME [flags]",
R"(Lists the episodes in the run's buffer. Trained samples are deleted once a snapshot covers them,
unless the run was launched with --rl-keep-samples; groups with a failed episode are always kept.
)",
R"(  yeto rl samples yeto --failed
  yeto rl samples yeto --position 12 --episode 0
  yeto rl samples yeto --out samples.parquet
)"},

{kRlReleases, "rl releases", "list the policy releases of an RL run",
"yeto rl releases NAME [flags]",
"A release is the weights after one round: an adapter, a full model, or a delta against its parent.\n",
"  yeto rl releases yeto\n"},

{kRlExport, "rl export", "export an adapter or model from an RL run, during or after the run",
"yeto rl export NAME --out DIR [flags] | yeto rl export --from DIR|URL --out DIR [flags]",
R"(The result is a PEFT adapter or a Transformers model, with a manifest for yeto verify. Also
installed as yeto-rl-export. Without --source, a run's snapshot is used if no release is as new.
)",
R"(  yeto rl export yeto --out ./adapter
  yeto rl export yeto --version 8 --out ./round-8
)"},

{kDiffusionSample, "diffusion sample", "generate images or videos with a diffusion adapter",
"yeto diffusion sample --adapter DIR --prompt TEXT --out DIR [flags]",
"Runs on this machine, and writes PNG or MP4 files. Also installed as yeto-diffusion-sample.\n",
"  yeto diffusion sample --adapter ./out --prompt 'sks dog on a beach' --count 4 --out samples\n"},

{kDiffusionExport, "diffusion export", "convert a diffusion adapter for Diffusers, ComfyUI or kohya",
"yeto diffusion export --adapter DIR --style STYLE --out DIR [flags]",
R"(The scale alpha / r is folded into the weights, so strength 1 is the trained strength everywhere.
Also installed as yeto-diffusion-export.
)",
"  yeto diffusion export --adapter ./out --style comfy --out comfy\n"},

{kSampleRemote, "sample-diffusion", "sample with a diffusion adapter on a rented or SSH machine",
"yeto sample-diffusion --gpu ISLAND --adapter DIR --prompt TEXT --out DIR [flags]",
R"(Starts the machine, waits for the samples, fetches them, and ends the machine. Ctrl-C ends it too.
)",
"  yeto sample-diffusion --gpu aws:1xl40s --adapter ./out --prompt 'sks dog' --out samples\n"},

{kStage1, "stage1", "go from SSH hosts to a first trained RL round, and clean up",
"yeto stage1 --hosts HOST,... [flags]",
R"(Prints a table with each host's steps, and the cause and fix of one that fails. It takes the flags
of yeto launch. Without --model it trains smollm2-135m, and without --data a built-in task. Exits
with 1 if a step fails. Also installed as yeto-stage1.
)",
R"(  yeto stage1 --hosts me@box1,me@box2
  yeto stage1 --hosts box1 --rollout-hosts box2 --rl-store s3://bucket/rl --model qwen3-8b
)",
"hosts rollout-hosts rl-store rl-backend rollout-engine timeout"},

{kSshPrepare, "rl-ssh prepare", "check SSH hosts and RL flags, install packages, and store the run",
"yeto rl-ssh prepare --hosts HOST,... --model MODEL --data SRC --reward-function FN [flags]",
R"(Takes the flags of yeto launch --training-mode rl, and starts nothing. Exits with 1 if a step fails.
)",
"  yeto rl-ssh prepare --name rl --hosts box1,box2 --model ./m --data q.jsonl --reward-function math\n",
"hosts rollout-hosts rl-store model data reward-function total-steps name output"},

{kSshStart, "rl-ssh start", "start a prepared run",
"yeto rl-ssh start NAME [flags]",
"The run continues in the background. Credentials are read from the environment of this command.\n",
"  yeto rl-ssh start rl\n"},

{kSshStatus, "rl-ssh status", "show the status of a run on SSH hosts",
"yeto rl-ssh status NAME [flags]",
"The same as yeto status NAME.\n",
"  yeto rl-ssh status rl --watch\n"},

{kSshKill, "rl-ssh kill", "crash one role of a run, to test its recovery",
"yeto rl-ssh kill NAME --role ROLE [flags]",
R"(Sends SIGKILL to that role of this run, and returns. The run starts the role again by itself, and
yeto rl-ssh verify checks that it did.
)",
"  yeto rl-ssh kill rl --role engine\n"},

{kSshRestart, "rl-ssh restart", "restart one role of a run, and wait until it works again",
"yeto rl-ssh restart NAME --role ROLE [flags]",
R"(Sends SIGTERM, so that the role can save its state. If it has not yet recovered from a kill, this
command only waits.
)",
"  yeto rl-ssh restart rl --role trainer --island 1\n"},

{kSshVerify, "rl-ssh verify", "check the rounds, ledgers, releases, recoveries and result of a run",
"yeto rl-ssh verify NAME [flags]",
"Each check is pass, fail or unknown. Exits with 1 if one fails.\n",
"  yeto rl-ssh verify rl --strict\n"},

{kSshExport, "rl-ssh export", "export an adapter or model from a run on SSH hosts",
"yeto rl-ssh export NAME --out DIR [flags]",
R"(The same as yeto rl export. For several trainers without --rl-store, the default source is the
checkpoint, which has their merged policy.
)",
"  yeto rl-ssh export rl --out ./adapter\n"},

{kSshStop, "rl-ssh stop", "end a run, and confirm that nothing of it is left on its hosts",
"yeto rl-ssh stop NAME [flags]",
R"(The run finishes its round and delivers first. Installed packages and the stores are kept. It is
safe to repeat, and exits with 1 if a host cannot be confirmed as clean.
)",
"  yeto rl-ssh stop rl\n"},

{kEval, "eval", "compare results with their base model, on your data or on lm-eval tasks",
"yeto eval RESULT... --data SRC|--tasks TASK,... [flags]\n"
"       yeto eval --url URL --data SRC [flags]",
R"(RESULT is a run, or an adapter or model in a directory or on the Hub (org/name[@revision]). Runs on
this machine, and reports loss, exact match, preference accuracy or reward, with 95 % confidence
intervals. With --val-rows or --val-fraction it uses only the rows that a run with that flag holds
out. Flags for templates and masks default to those that the result was trained with. --url asks a
server, alone or side by side with RESULT. Several results, each of which may be NAME@VERSION, are
ranked on the same rows.
)",
R"(  yeto eval ./adapter --data heldout.jsonl
  yeto eval sft dpo rl@best --data heldout.jsonl
  yeto eval my-run --data problems.jsonl --reward-function math --engine vllm
  yeto eval ./merged --tasks hellaswag,arc_easy
  yeto eval my-run --data heldout.jsonl --url http://localhost:8000/v1
)",
"data tasks reward-function max-rows loss-only max-new-tokens temperature base against url engine out"},

{kChat, "chat", "talk to an adapter, a model or the result of a run",
"yeto chat RESULT [flags]",
R"(RESULT is a run, or an adapter or model in a directory or on the Hub (org/name[@revision]). Runs on
this machine, with the result's chat template and stop tokens. Piped input is one message. In a
terminal, /clear starts a new conversation, Ctrl-C stops an answer, and Ctrl-D exits.
)",
R"(  yeto chat ./adapter
  echo 'Where is my parcel?' | yeto chat my-run --compare
)",
"system compare max-new-tokens temperature template-arg base engine"},

{kGenerate, "generate", "answer every row of a file, such as to label it",
"yeto generate RESULT --data SRC --out FILE [flags]",
R"(RESULT is a run, or an adapter or model in a directory or on the Hub (org/name[@revision]). Runs on
this machine, and asks each row in the form that was trained. The output has the same rows and
columns in the same order, and the answers. After an interruption, the same command continues.
)",
R"(  yeto generate my-run --data tickets.csv --out labelled.csv
  yeto generate ./adapter --data mails.jsonl --schema order.json --out orders.jsonl
  yeto generate my-run --data prompts.jsonl -n 4 --temperature 1 --engine vllm --out samples.parquet
)",
"data out column schema samples max-new-tokens temperature system-prompt data-columns max-rows base engine"},

{kServe, "serve", "serve results to applications, Codex, Claude Code and other API clients",
"yeto serve RESULT... [flags]",
R"(RESULT is a run, or an adapter or model in a directory or on the Hub (org/name[@revision]). Serves
the Chat Completions, Responses and Messages APIs until Ctrl-C, with the prompts and tool calls that
training used. Prints the commands that connect Codex and Claude Code. Several adapters of one base
are served under their names, beside the base.
)",
R"(  yeto serve ./adapter
  yeto serve my-run@best --engine vllm
  yeto serve sft dpo --host 0.0.0.0 --api-key-env MY_KEY
  yeto serve ./merged --url http://localhost:8080/v1
)",
"host port api-key-env engine url seq-len max-new-tokens temperature base"},

{kExport, "export", "export an adapter or model from a run's checkpoint, during or after the run",
"yeto export NAME --out DIR [flags] | yeto export --checkpoint DIR|URL --out DIR [flags]",
R"(The checkpoint describes itself, so the run's flags are not needed, and the base model only for
--merge. The output directory is written atomically and includes a manifest for yeto verify.
)",
R"(  yeto export yeto --out ./adapter
  yeto export yeto --merge --out ./merged --dtype bf16
  yeto export --checkpoint s3://bucket/run --to hf://org/name
)"},

{kMerge, "merge", "merge a LoRA adapter into its base model",
"yeto merge SOURCE --out DIR [--base MODEL] [flags]",
R"(SOURCE is a run, or an adapter or model in a directory or on the Hub (org/name[@revision]).
The result is a standard model directory, written atomically. The base model is streamed, so memory
use depends only on the size of the adapter. PEFT adapters work too.
)",
R"(  yeto merge my-run --out ./merged
  yeto merge ./adapter --base ./SmolLM2-135M-Instruct --out ./merged --dtype bf16 --check 8
)"},

{kPlot, "plot", "plot the loss or reward curves of a run",
"yeto plot NAME [--out DIR]",
"Works during and after the run, from its metrics and event tape.\n",
"  yeto plot yeto --out plots\n"},

{kSign, "sign", "sign an adapter or model",
"yeto sign DIR --signing-key FILE [flags]",
"Checks all files against the manifest, replaces any existing signature and prints the public key.\n",
R"(  openssl genpkey -algorithm ed25519 -out release.key
  yeto sign ./adapter --signing-key release.key
)"},

{kVerify, "verify", "verify the files, signature and provenance of an adapter or model",
"yeto verify DIR [flags]",
R"(Prints one line each for the files, parents, run, base model, data and code: ok, unknown (not
recorded or not available) or MISMATCH. Exits with 82 on a mismatch.
)",
"  yeto verify ./adapter --base ./SmolLM2-135M-Instruct --data rows.jsonl\n"},

{kCodexTraces, "codex-traces", "convert agent logs to training data, with secrets redacted",
"yeto codex-traces LOG... --out ROWS.jsonl [flags]",
R"(LOG is a file or directory with logs of Codex or Claude Code, or with ATIF v1 trajectories of any
agent. The output is in the openai format; inspect it with yeto data preview. Also installed as
yeto-codex-traces.
)",
"  yeto codex-traces ~/.codex/sessions --out rows.jsonl --report report.json\n"},

{kSim, "sim", "test the sync protocol with random scenarios",
"yeto sim --seeds A..B [--trace LIST]",
R"(Runs the real syncer and client code over simulated links, clocks, disks and failures. The same seed
gives the same result. Exits with 1 if an invariant is violated.
)",
R"(  yeto sim --seeds 1..1000
)"},

{kSyncer, "syncer", "merge the updates of the islands (started by yeto launch)",
"yeto syncer --run-id ID --learners N --token-file FILE --checkpoint DIR [flags]",
R"(On an address that other machines can reach, use --tls-cert, --tls-key and --tls-ca instead of
--token-file. On SIGTERM or SIGINT it saves a checkpoint and exits within 5 s; a second signal ends
it immediately. Exit codes: 0 finished, 4 quorum or final acknowledgement lost, 64 invalid flags,
65 invalid input, 66 missing input, 82 corrupt checkpoint.
)",
R"(  yeto syncer --bind 127.0.0.1:0 --run-id demo --learners 2 --token-file run.token \
      --checkpoint ckpt --endpoint endpoint.json --status status.json --total-steps 32
)"},

{kLearner, "learner", "train on one island (started by yeto launch)",
"yeto learner --model MODEL --data SRC --out-dir DIR [flags]",
R"(Without --syncer it trains alone. If a flag is repeated, the last value counts.
python -m yeto.learner is the same program.
)",
R"(  yeto learner --model ./model --data chat.jsonl --val-data validation.jsonl \
      --seq-len 256 --batch-examples 4 --epochs 1 --out-dir out
)"},

{kController, "_controller"},
{kFinish, "_finish"},
};
// clang-format on

}  // namespace

std::span<const Command> commands() { return kCommands; }

const Command& command_of(Verb verb) { return *std::ranges::find(kCommands, verb, &Command::verb); }

std::string_view verb_name(Verb verb) { return command_of(verb).name; }

}  // namespace yeto::config
