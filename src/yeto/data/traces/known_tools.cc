// SPDX-License-Identifier: Apache-2.0
// The standard tools of Codex and Claude Code, for older logs, which do not declare them. This list
// must not grow. The descriptions are not the clients' own. Rare parameters are left out: calls
// that use them add them.
#include "yeto/data/traces/tool_catalog.h"

namespace yeto::data {

std::string_view known_tools_json() {
  return R"json({
  "codex": {
    "apply_patch": {
      "description": "Edits files. The input is a patch from *** Begin Patch to *** End Patch.",
      "properties": {"input": {"type": "string"}},
      "required": ["input"]},
    "exec_command": {
      "description": "Runs a shell command. Returns its output, and a session id if it still runs.",
      "properties": {
        "cmd": {"type": "string"},
        "workdir": {"type": "string"},
        "tty": {"type": "boolean"},
        "yield_time_ms": {"type": "number"},
        "max_output_tokens": {"type": "number"}},
      "required": ["cmd"]},
    "list_mcp_resource_templates": {
      "description": "Lists the resource templates of MCP servers.",
      "properties": {"server": {"type": "string"}, "cursor": {"type": "string"}}},
    "list_mcp_resources": {
      "description": "Lists the resources of MCP servers.",
      "properties": {"server": {"type": "string"}, "cursor": {"type": "string"}}},
    "local_shell": {
      "description": "Runs a program, given as a list of its name and arguments.",
      "properties": {
        "type": {"type": "string"},
        "command": {"type": "array", "items": {"type": "string"}}},
      "required": ["command"]},
    "read_mcp_resource": {
      "description": "Reads one resource of an MCP server.",
      "properties": {"server": {"type": "string"}, "uri": {"type": "string"}},
      "required": ["server", "uri"]},
    "shell": {
      "description": "Runs a program, given as a list of its name and arguments.",
      "properties": {
        "command": {"type": "array", "items": {"type": "string"}},
        "workdir": {"type": "string"},
        "timeout_ms": {"type": "number"}},
      "required": ["command"]},
    "shell_command": {
      "description": "Runs a command line in the user's shell.",
      "properties": {
        "command": {"type": "string"},
        "workdir": {"type": "string"},
        "timeout_ms": {"type": "number"}},
      "required": ["command"]},
    "update_plan": {
      "description": "Replaces the list of steps that the user sees.",
      "properties": {
        "explanation": {"type": "string"},
        "plan": {
          "type": "array",
          "items": {
            "type": "object",
            "properties": {
              "step": {"type": "string"},
              "status": {"type": "string", "enum": ["pending", "in_progress", "completed"]}},
            "required": ["step", "status"]}}},
      "required": ["plan"]},
    "view_image": {
      "description": "Shows you an image file.",
      "properties": {"path": {"type": "string"}},
      "required": ["path"]},
    "write_stdin": {
      "description": "Sends input to a command that is still running, and returns its new output.",
      "properties": {
        "session_id": {"type": "number"},
        "chars": {"type": "string"},
        "yield_time_ms": {"type": "number"},
        "max_output_tokens": {"type": "number"}},
      "required": ["session_id"]}},
  "claude-code": {
    "Agent": {
      "description": "Hands a task to a subagent and returns its report.",
      "properties": {
        "description": {"type": "string"},
        "prompt": {"type": "string"},
        "subagent_type": {"type": "string"}},
      "required": ["description", "prompt"]},
    "AskUserQuestion": {
      "description": "Asks the user to choose between options.",
      "properties": {
        "questions": {
          "type": "array",
          "items": {
            "type": "object",
            "properties": {
              "question": {"type": "string"},
              "header": {"type": "string"},
              "options": {
                "type": "array",
                "items": {
                  "type": "object",
                  "properties": {"label": {"type": "string"}, "description": {"type": "string"}},
                  "required": ["label"]}},
              "multiSelect": {"type": "boolean"}},
            "required": ["question", "options"]}}},
      "required": ["questions"]},
    "Bash": {
      "description": "Runs a shell command. The timeout is in milliseconds.",
      "properties": {
        "command": {"type": "string"},
        "description": {"type": "string"},
        "timeout": {"type": "number"},
        "run_in_background": {"type": "boolean"}},
      "required": ["command"]},
    "BashOutput": {
      "description": "Returns the new output of a background command.",
      "properties": {"bash_id": {"type": "string"}, "filter": {"type": "string"}},
      "required": ["bash_id"]},
    "Edit": {
      "description": "Replaces text in a file. It must occur once, unless replace_all is set.",
      "properties": {
        "file_path": {"type": "string"},
        "old_string": {"type": "string"},
        "new_string": {"type": "string"},
        "replace_all": {"type": "boolean"}},
      "required": ["file_path", "old_string", "new_string"]},
    "EnterPlanMode": {
      "description": "Starts planning. Files stay unchanged until the user accepts the plan.",
      "properties": {}},
    "ExitPlanMode": {
      "description": "Asks the user to accept the plan.",
      "properties": {"plan": {"type": "string"}}},
    "Glob": {
      "description": "Finds files whose paths match a pattern.",
      "properties": {"pattern": {"type": "string"}, "path": {"type": "string"}},
      "required": ["pattern"]},
    "Grep": {
      "description": "Searches files for a regular expression.",
      "properties": {
        "pattern": {"type": "string"},
        "path": {"type": "string"},
        "glob": {"type": "string"},
        "type": {"type": "string"},
        "output_mode": {"type": "string", "enum": ["content", "files_with_matches", "count"]},
        "-i": {"type": "boolean"},
        "-n": {"type": "boolean"},
        "-A": {"type": "number"},
        "-B": {"type": "number"},
        "-C": {"type": "number"},
        "head_limit": {"type": "number"},
        "multiline": {"type": "boolean"}},
      "required": ["pattern"]},
    "KillShell": {
      "description": "Stops a background command.",
      "properties": {"shell_id": {"type": "string"}},
      "required": ["shell_id"]},
    "LS": {
      "description": "Lists a folder.",
      "properties": {
        "path": {"type": "string"},
        "ignore": {"type": "array", "items": {"type": "string"}}},
      "required": ["path"]},
    "MultiEdit": {
      "description": "Makes several replacements in one file, in order.",
      "properties": {
        "file_path": {"type": "string"},
        "edits": {
          "type": "array",
          "items": {
            "type": "object",
            "properties": {
              "old_string": {"type": "string"},
              "new_string": {"type": "string"},
              "replace_all": {"type": "boolean"}},
            "required": ["old_string", "new_string"]}}},
      "required": ["file_path", "edits"]},
    "NotebookEdit": {
      "description": "Replaces, inserts or deletes a cell of a Jupyter notebook.",
      "properties": {
        "notebook_path": {"type": "string"},
        "new_source": {"type": "string"},
        "cell_id": {"type": "string"},
        "cell_type": {"type": "string"},
        "edit_mode": {"type": "string"}},
      "required": ["notebook_path", "new_source"]},
    "Read": {
      "description": "Returns a file with line numbers, or `limit` lines of it from line `offset`.",
      "properties": {
        "file_path": {"type": "string"},
        "offset": {"type": "number"},
        "limit": {"type": "number"}},
      "required": ["file_path"]},
    "Skill": {
      "description": "Loads the instructions of a skill.",
      "properties": {"skill": {"type": "string"}, "args": {"type": "string"}},
      "required": ["skill"]},
    "Task": {
      "description": "Hands a task to a subagent and returns its report.",
      "properties": {
        "description": {"type": "string"},
        "prompt": {"type": "string"},
        "subagent_type": {"type": "string"}},
      "required": ["description", "prompt"]},
    "TaskCreate": {
      "description": "Adds an entry to the task list.",
      "properties": {
        "subject": {"type": "string"},
        "description": {"type": "string"},
        "activeForm": {"type": "string"}},
      "required": ["subject", "description"]},
    "TaskGet": {
      "description": "Returns an entry of the task list.",
      "properties": {"taskId": {"type": "string"}},
      "required": ["taskId"]},
    "TaskList": {"description": "Returns the task list.", "properties": {}},
    "TaskOutput": {
      "description": "Returns the output of a background command or subagent.",
      "properties": {
        "task_id": {"type": "string"},
        "block": {"type": "boolean"},
        "timeout": {"type": "number"}},
      "required": ["task_id"]},
    "TaskStop": {
      "description": "Stops a background command or subagent.",
      "properties": {"task_id": {"type": "string"}}},
    "TaskUpdate": {
      "description": "Changes an entry of the task list.",
      "properties": {
        "taskId": {"type": "string"},
        "status": {"type": "string"},
        "subject": {"type": "string"},
        "description": {"type": "string"}},
      "required": ["taskId"]},
    "TodoWrite": {
      "description": "Replaces the to-do list that the user sees.",
      "properties": {
        "todos": {
          "type": "array",
          "items": {
            "type": "object",
            "properties": {
              "content": {"type": "string"},
              "status": {"type": "string", "enum": ["pending", "in_progress", "completed"]},
              "activeForm": {"type": "string"}},
            "required": ["content", "status"]}}},
      "required": ["todos"]},
    "WebFetch": {
      "description": "Downloads a web page and answers the prompt from it.",
      "properties": {"url": {"type": "string"}, "prompt": {"type": "string"}},
      "required": ["url", "prompt"]},
    "WebSearch": {
      "description": "Searches the web.",
      "properties": {
        "query": {"type": "string"},
        "allowed_domains": {"type": "array", "items": {"type": "string"}},
        "blocked_domains": {"type": "array", "items": {"type": "string"}}},
      "required": ["query"]},
    "Write": {
      "description": "Creates a file, or replaces all of its content.",
      "properties": {"file_path": {"type": "string"}, "content": {"type": "string"}},
      "required": ["file_path", "content"]}}})json";
}

}  // namespace yeto::data
