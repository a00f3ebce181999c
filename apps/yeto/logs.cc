// SPDX-License-Identifier: Apache-2.0
// `yeto logs`: the log files of a run, each line with the process it is from. Works while and after
// it runs.
#include <fcntl.h>
#include <sys/stat.h>
#include <unistd.h>

#include <algorithm>
#include <array>
#include <cstdio>
#include <map>

#include "cli.h"
#include "table.h"
#include "verbs.h"
#include "yeto/base/files.h"
#include "yeto/base/format.h"
#include "yeto/fleet/catalogue/words.h"

namespace yeto::apps {
namespace {

namespace fs = std::filesystem;

constexpr double kPollS = 0.2;

// How lines begin; 9 stands for any digit. Such texts are ordered as their times are.
constexpr std::string_view kTimeForm = "9999-99-99T99:99:99.999Z";

// Whether all of the text is the beginning of a time.
bool begins_time(std::string_view text) {
  return std::ranges::equal(text, kTimeForm.substr(0, text.size()), [](char c, char form) {
    return form == '9' ? c >= '0' && c <= '9' : c == form;
  });
}

// One log file and how far it was printed.
struct Source {
  std::string label;
  std::string stream;
  std::optional<int> island = {}, attempt = {}, node = {};
  off_t printed = 0;
  std::string partial = {};  // a line whose end has not been written
  bool recent = true;        // by --since, for a line without a time
};

std::string line_json(const Source& source, const std::string& time, const std::string& text) {
  const auto number = [](std::optional<int> n) { return n ? std::to_string(*n) : "null"; };
  return strf(R"({{"schema":"yeto.logs/1","time":{},"stream":"{}","island":{},"attempt":{},)"
              R"("node":{},"text":{}}})",
              time.empty() ? "null" : json_string(time), source.stream, number(source.island),
              number(source.attempt), number(source.node), json_string(text));
}

struct Choice {
  bool controller = true;
  bool syncer = true;
  bool learner = true;
  bool provision = true;
  std::optional<std::int64_t> island, attempt, node;
  std::optional<std::size_t> tail;
  std::string since;  // the beginning of a time
  std::string form;   // of -o
};

// "<seat>-a<attempt>.log", of a node "<seat>-a<attempt>-n<rank>.log"
struct LearnerFile {
  int seat = 0;
  int attempt = 0;
  int node = 0;
  fs::path path;
};

std::vector<LearnerFile> learner_files(const fs::path& folder) {
  std::vector<LearnerFile> out;
  std::error_code problem;
  for (const fs::directory_entry& entry : fs::directory_iterator(folder, problem)) {
    LearnerFile file;
    file.path = entry.path();
    if (std::sscanf(entry.path().filename().c_str(), "%d-a%d-n%d", &file.seat, &file.attempt,
                    &file.node) >= 2) {
      out.push_back(file);
    }
  }
  std::sort(out.begin(), out.end(), [](const LearnerFile& a, const LearnerFile& b) {
    return std::tie(a.seat, a.attempt, a.node) < std::tie(b.seat, b.attempt, b.node);
  });
  return out;
}

class Printer {
 public:
  Printer(fleet::RunPaths paths, Choice choice)
      : paths_(std::move(paths)), choice_(std::move(choice)) {}

  // Prints what is new in all chosen files, new attempts of islands included.
  void pass() {
    if (choice_.controller) {
      print(paths_.controller_log(), {"controller", "controller"});
    }
    if (choice_.syncer) {
      print(paths_.syncer_log(), {"syncer", "syncer"});
    }
    if (choice_.provision) {
      print_islands("provision", " provision");
    }
    if (choice_.learner) {
      print_islands("learner", "");
    }
    first_ = false;
    std::fflush(stdout);
  }
  // The last line of a file may lack its end.
  void finish() {
    for (auto& [path, source] : sources_) {
      if (!source.partial.empty()) {
        emit(source, source.partial);
        source.partial.clear();
      }
    }
    if (choice_.form == "json") {
      std::puts(lines_ == 0 ? "[]" : "\n]");
    }
    std::fflush(stdout);
  }
  bool printed_nothing() const { return lines_ == 0; }

 private:
  void print_islands(const char* folder, const char* mark) {
    for (const LearnerFile& file : learner_files(paths_.logs() / folder)) {
      if (choice_.island.value_or(file.seat) == file.seat &&
          choice_.attempt.value_or(file.attempt) == file.attempt &&
          choice_.node.value_or(file.node) == file.node) {
        print(file.path, {strf("{} a{}{}{}", file.seat < 0 ? "head" : strf("island {}", file.seat),
                               file.attempt, file.node > 0 ? strf(" n{}", file.node) : "", mark),
                          folder, file.seat < 0 ? std::nullopt : std::optional(file.seat),
                          file.attempt, file.node});
      }
    }
  }
  void print(const fs::path& path, const Source& of) {
    FileHandle file(::open(path.c_str(), O_RDONLY | O_CLOEXEC));
    if (!file) {
      return;
    }
    const auto [found, fresh] = sources_.try_emplace(path.string(), of);
    Source& source = found->second;
    // Lines before the first time are no younger than their file; its time is in whole seconds.
    struct stat about{};
    source.recent = ::fstat(file.get(), &about) != 0 ||
                    utc_text(static_cast<double>(about.st_mtime + 1)) >= choice_.since;
    if (fresh && first_ && choice_.tail) {
      source.printed = start_of_tail(file.get(), *choice_.tail);
    }
    std::array<char, 1 << 16> piece{};
    for (ssize_t count = 0;
         (count = ::pread(file.get(), piece.data(), piece.size(), source.printed)) > 0;) {
      source.printed += count;
      source.partial.append(piece.data(), static_cast<std::size_t>(count));
      std::size_t from = 0;
      for (std::size_t to = 0; (to = source.partial.find('\n', from)) != std::string::npos;
           from = to + 1) {
        emit(source, source.partial.substr(from, to - from));
      }
      source.partial.erase(0, from);
    }
  }
  void emit(Source& source, const std::string& line) {
    const std::size_t width = kTimeForm.size();
    const bool timed = line.size() > width && begins_time(std::string_view(line).substr(0, width));
    source.recent = timed ? line >= choice_.since : source.recent;
    if (!source.recent) {
      return;
    }
    lines_ += 1;
    if (choice_.form == "table") {
      std::printf("%s | %s\n", source.label.c_str(), line.c_str());
      return;
    }
    const std::string json = timed
                                 ? line_json(source, line.substr(0, width), line.substr(width + 1))
                                 : line_json(source, "", line);
    if (choice_.form == "jsonl") {
      std::puts(json.c_str());
    } else {
      std::printf("%c\n%s", lines_ == 1 ? '[' : ',', json.c_str());
    }
  }
  // Where the last `count` lines of the file begin.
  static off_t start_of_tail(int fd, std::size_t count) {
    off_t at = ::lseek(fd, 0, SEEK_END);
    const off_t size = at;
    std::size_t seen = 0;
    std::array<char, 1 << 14> piece{};
    while (at > 0) {
      const auto want =
          static_cast<std::size_t>(std::min<off_t>(at, static_cast<off_t>(piece.size())));
      at -= static_cast<off_t>(want);
      if (::pread(fd, piece.data(), want, at) != static_cast<ssize_t>(want)) {
        return 0;
      }
      for (std::size_t i = want; i-- > 0;) {
        const bool last_byte = at + static_cast<off_t>(i) + 1 == size;
        if (piece[i] == '\n' && !last_byte && ++seen == count) {
          return at + static_cast<off_t>(i) + 1;
        }
      }
    }
    return count == 0 ? size : 0;
  }

  const fleet::RunPaths paths_;
  const Choice choice_;
  std::map<std::string, Source> sources_;
  bool first_ = true;
  std::size_t lines_ = 0;
};

Result<std::string> since_of(const std::string& text) {
  if (const auto ago =
          fleet::check_value({.type = fleet::FlagType::kDuration, .range = "[0,1e9]"}, text)) {
    return utc_text(wall_now() - fleet::number_of(*ago).value_or(0));
  }
  std::string time = text.ends_with('Z') ? text.substr(0, text.size() - 1) : text;
  // A day, a minute, a second or a millisecond.
  constexpr std::array<std::size_t, 4> kSizes = {10, 16, 19, 23};
  if (!begins_time(time) || std::ranges::count(kSizes, time.size()) == 0) {
    return fail(ErrorCode::kType, strf("--since: \"{}\" is no time", text), "",
                "write 15m, or in UTC 2026-01-31T12:00");
  }
  return time;
}

Result<Choice> read_choice(const VerbLine& line, const fleet::RunPaths& paths) {
  Choice out;
  out.form = line.values.text("o");
  if (out.form == "json" && line.values.on("follow")) {
    return fail(ErrorCode::kConflict, "--follow and -o json exclude each other", "",
                "with -o json stdout holds one value; give -o jsonl");
  }
  if (line.values.has("since")) {
    YETO_ASSIGN(out.since, since_of(line.values.text("since")));
  }
  const std::vector<std::string> streams = fleet::split(line.values.text("stream"), ',');
  const auto named = [&](const char* stream) { return std::ranges::count(streams, stream) > 0; };
  out.provision = named("all") || named("provision");
  out.learner = named("all") || named("learner");
  for (const auto& [flag, value] :
       {std::pair("island", &out.island), {"attempt", &out.attempt}, {"node", &out.node}}) {
    *value = line.values.has(flag) ? std::optional(line.values.integer(flag)) : std::nullopt;
    if (*value && !out.provision && !out.learner) {
      return fail(ErrorCode::kConflict,
                  strf("--{} and --stream {} exclude each other", flag, line.values.text("stream")),
                  "", "leave one of them out");
    }
  }
  if (out.island) {
    const RunLook look = look_at(paths);
    const int islands = look.record ? look.record->seats() : 0;
    if (islands > 0 && *out.island >= islands) {
      return fail(ErrorCode::kRange, strf("the run has no island {}", *out.island),
                  paths.root.string(), strf("its islands are 0 to {}", islands - 1));
    }
  }
  const bool all = named("all") && !out.island && !out.attempt && !out.node;
  out.controller = all || named("controller");
  out.syncer = all || named("syncer");
  if (line.values.has("tail")) {
    out.tail = static_cast<std::size_t>(line.values.integer("tail"));
  }
  return out;
}

}  // namespace

int run_logs(int argc, char** argv) {
  const VerbLine line = read_verb_line(fleet::kLogs, argc, argv);
  if (line.exit) {
    return *line.exit;
  }
  const Result<fleet::RunPaths> paths = find_run(line);
  if (!paths) {
    return report(paths.error(), line.json);
  }
  const Result<Choice> choice = read_choice(line, *paths);
  if (!choice) {
    return report(choice.error(), line.json);
  }
  Printer printer(*paths, *choice);
  if (!line.values.on("follow")) {
    keep_up(*paths, true);
    printer.pass();
    printer.finish();
    if (printer.printed_nothing()) {
      std::fprintf(stderr, "nothing has been logged %s in %s\n",
                   choice->since.empty() ? "yet" : "since then", paths->logs().c_str());
    }
    return 0;
  }
  catch_interrupt();
  while (!interrupted()) {
    keep_up(*paths, true);
    // Looked at before the pass, so that lines written just before the end are printed by it.
    const RunLook look = look_at(*paths);
    const bool over = look.is_over();
    printer.pass();
    if (over && !look.controller_alive) {
      printer.finish();
      std::fprintf(stderr, "the run is over: %s\n", look.state_text().c_str());
      return 0;
    }
    wait_seconds(look.far ? 10 * kPollS : kPollS);
  }
  std::fputs("detached; the run goes on\n", stderr);
  return 0;
}

}  // namespace yeto::apps
