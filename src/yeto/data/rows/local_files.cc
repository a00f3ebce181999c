// SPDX-License-Identifier: Apache-2.0
#include "yeto/data/rows/local_files.h"

#include <algorithm>
#include <cstdlib>
#include <map>

#include "yeto/base/files.h"
#include "yeto/base/format.h"
#include "yeto/base/words.h"
#include "yeto/data/rows/folder_files.h"
#include "yeto/data/rows/glob.h"
#include "yeto/data/rows/json_tree.h"

namespace yeto::data {
namespace {

namespace fs = std::filesystem;

struct SuffixKind {
  std::string_view suffix;
  FileKind kind;
  bool text;  // may be packed
};
constexpr SuffixKind kKinds[] = {
    {".jsonl", FileKind::kLines, true},   {".ndjson", FileKind::kLines, true},
    {".json", FileKind::kJson, true},     {".csv", FileKind::kCsv, true},
    {".tsv", FileKind::kTsv, true},       {".tab", FileKind::kTsv, true},
    {".txt", FileKind::kText, true},      {".parquet", FileKind::kColumns, false},
    {".arrow", FileKind::kColumns, false}};

constexpr std::string_view kWorkbookSuffixes[] = {".xlsx", ".xlsm", ".xlsb",
                                                  ".xls",  ".ods",  ".numbers"};

// In lower case.
std::string last_suffix(std::string_view name) {
  name.remove_prefix(name.rfind('/') == std::string_view::npos ? 0 : name.rfind('/') + 1);
  const std::size_t dot = name.rfind('.');
  std::string suffix(dot == std::string_view::npos || dot == 0 ? "" : name.substr(dot));
  for (char& c : suffix) {
    c = c >= 'A' && c <= 'Z' ? static_cast<char>(c - 'A' + 'a') : c;
  }
  return suffix;
}

const SuffixKind* kind_of(std::string_view suffix) {
  const auto* const found =
      std::find_if(std::begin(kKinds), std::end(kKinds),
                   [&](const SuffixKind& kind) { return kind.suffix == suffix; });
  return found == std::end(kKinds) ? nullptr : found;
}

bool is_there(const fs::path& path) {
  std::error_code error;
  return fs::exists(path, error);
}

bool is_folder(const fs::path& path) {
  std::error_code error;
  return fs::is_directory(path, error);
}

Status add_files(const std::vector<std::string>& paths, Source& source) {
  for (const std::string& path : paths) {
    YETO_ASSIGN(SourceFile file, file_named(path, path));
    source.files.push_back(std::move(file));
  }
  return Unit{};
}

tl::unexpected<Error> no_split(const Source& source, const std::string& known) {
  return fail(ErrorCode::kNotFound, strf("there is no split {}", *source.word.split),
              source.word.text, strf("available splits: {}", known));
}

// ---- saved data sets
// -----------------------------------------------------------------------------

// A small file that a data set is described by.
struct Description {
  std::string text;
  JsonTree tree;

  Status read(const fs::path& path) {
    YETO_ASSIGN(text, read_text_file(path, std::size_t{64} << 20));
    if (tree.parse(text) || !tree.root().is(JsonKind::kObject)) {
      return fail(ErrorCode::kData, "the file is not a JSON object", path.string(),
                  "save the dataset again");
    }
    return Unit{};
  }
  JsonValue find(std::string_view name) const { return tree.root().find(name); }
};

// Chooses the folder of the split that is wanted.
Result<fs::path> split_folder(const fs::path& folder, Source& source) {
  Description dictionary;
  YETO_TRY(dictionary.read(folder / "dataset_dict.json"));
  std::vector<std::string> splits;
  const JsonValue named = dictionary.find("splits");
  for (JsonValue name = named.first(); name; name = name.next()) {
    splits.push_back(plain_text(name.text()));
  }
  std::string known;
  for (const std::string& split : splits) {
    known += (known.empty() ? "" : ", ") + split;
  }
  const auto has = [&](const std::string& split) {
    return std::find(splits.begin(), splits.end(), split) != splits.end();
  };
  const std::string wanted =
      source.word.split.value_or(splits.size() == 1 ? splits.front() : "train");
  if (!has(wanted)) {
    source.word.split = wanted;
    return no_split(source, known.empty() ? "none" : known);
  }
  source.split = wanted;
  std::erase(splits, wanted);
  note_split({wanted, {}, splits, {}}, source);
  return folder / wanted;
}

Status find_saved(const std::string& place, Source& source) {
  source.kind = SourceKind::kSaved;
  fs::path folder = place;
  if (is_there(folder / "dataset_dict.json")) {
    YETO_ASSIGN(folder, split_folder(folder, source));
  }
  if (!is_there(folder / "state.json")) {
    return fail(ErrorCode::kData, "the folder has dataset metadata but no state.json",
                folder.string(),
                "write it with save_to_disk, or select its files with a glob pattern");
  }
  Description state;
  YETO_TRY(state.read(folder / "state.json"));
  if (state.find("_indices_data_files").size() > 0) {
    return fail(ErrorCode::kData,
                "the dataset was saved with an indices mapping, which is not supported",
                folder.string(), "save it again after flatten_indices()");
  }
  const std::string split = plain_text(state.find("_split").text());
  if (source.split.empty() && source.word.split && !split.empty() && split != *source.word.split) {
    return no_split(source, split);
  }
  source.split = source.split.empty() ? split : source.split;
  std::vector<std::string> paths;
  const JsonValue files = state.find("_data_files");
  for (JsonValue file = files.first(); file; file = file.next()) {
    const fs::path name = plain_text(file.find("filename").text());
    if (name.empty() || name != name.filename()) {
      return fail(ErrorCode::kData,
                  strf("the dataset lists an invalid file name '{}'", name.string()),
                  (folder / "state.json").string(), "save the dataset again");
    }
    paths.push_back((folder / name).string());
  }
  return add_files(paths, source);
}

// ---- files, folders, patterns
// --------------------------------------------------------------------

// The start of a path that a pattern matched, as far as the pattern spells its folders.
std::string fixed_folder(const std::string& pattern, const std::string& path) {
  const std::string same(path.begin(), std::ranges::mismatch(path, pattern).in1);
  return same.substr(0, same.rfind('/', same.find_first_of("*?[")) + 1);
}

Result<FolderListing> list_folder(const fs::path& folder) {
  FolderListing out;
  YETO_ASSIGN(out.names, files_below(folder));
  for (const std::string& name : out.names) {
    std::error_code error;
    const std::uint64_t bytes = fs::file_size(folder / name, error);
    out.bytes[name] = error ? 0 : bytes;
  }
  const std::string readme = read_text_file(folder / "README.md").value_or("");
  out.card = readme.starts_with("---") ? readme.substr(0, readme.find("\n---")) : "";
  return out;
}

Status find_files(const std::string& place, Source& source) {
  if (!is_there(place)) {
    YETO_ASSIGN(std::vector<std::string> paths, expand_glob(place));
    if (paths.empty()) {
      return fail(ErrorCode::kNotFound, "no file matches the pattern", source.word.text);
    }
    const std::string folder = fixed_folder(place, paths.front());
    for (std::string& path : paths) {
      path.erase(0, folder.size());
    }
    YETO_ASSIGN(paths, choose_in_pattern(paths, source));
    for (std::string& path : paths) {
      path.insert(0, folder);
    }
    return add_files(paths, source);
  }
  if (!is_folder(place)) {
    return add_files({place}, source);
  }
  YETO_ASSIGN(const FolderListing folder, list_folder(place));
  YETO_ASSIGN(std::vector<std::string> chosen, choose_in_folder(folder, source));
  for (std::string& name : chosen) {
    name = (fs::path(place) / name).string();
  }
  return add_files(chosen, source);
}

Status refuse_missing(const std::string& place, const SourceWord& word) {
  const std::size_t at = place.rfind('@');
  if (at != std::string::npos && at > 0 && is_there(place.substr(0, at))) {
    return fail(ErrorCode::kConfig, "a local path cannot have a revision", word.text,
                "remove @REV; revisions apply only to Hub datasets");
  }
  return fail(ErrorCode::kNotFound, "there is no such file or folder", word.text,
              "for a dataset on the Hugging Face Hub, write org/name or hub:org/name");
}

}  // namespace

std::string with_home(const std::string& place) {
  const char* const home = std::getenv("HOME");
  const bool mine = place == "~" || place.starts_with("~/");
  return mine && home != nullptr ? home + place.substr(1) : place;
}

std::string data_suffix(std::string_view name) {
  const std::string last = last_suffix(name);
  if (last != ".gz" && last != ".zst") {
    return kind_of(last) == nullptr ? "" : last;
  }
  const std::string inner = last_suffix(name.substr(0, name.size() - last.size()));
  const SuffixKind* const kind = kind_of(inner);
  return kind == nullptr || !kind->text ? "" : inner + last;
}

Result<SourceFile> file_named(const fs::path& path, const std::string& name) {
  const std::string suffix = data_suffix(name);
  if (suffix.empty()) {
    const std::string last = last_suffix(name);
    const bool workbook =
        std::count(std::begin(kWorkbookSuffixes), std::end(kWorkbookSuffixes), last) > 0;
    return fail(ErrorCode::kConfig, strf("the file type ({}) is not supported", last), name,
                workbook ? "save the sheet as CSV UTF-8, and pass that file"
                         : strf("supported: {}", kSuffixes));
  }
  SourceFile file;
  file.path = path;
  file.name = name;
  file.kind = kind_of(suffix.substr(0, suffix.find('.', 1)))->kind;
  file.packing = suffix.ends_with(".gz")    ? Packing::kGzip
                 : suffix.ends_with(".zst") ? Packing::kZstd
                                            : Packing::kPlain;
  return file;
}

Result<std::vector<std::string>> data_files_of(const std::vector<std::string>& names,
                                               const std::string& where) {
  std::map<std::string, std::size_t, std::less<>> counts;
  std::vector<std::string> chosen;
  for (const std::string& name : names) {
    const std::string suffix = data_suffix(name);
    const std::string last = last_suffix(name);
    if (last.empty() || last == ".md") {
      continue;
    }
    ++counts[suffix.empty() ? last : suffix];
    chosen.push_back(name);
  }
  if (chosen.empty()) {
    return fail(ErrorCode::kNotFound, "no data files were found", where,
                strf("supported: {}", kSuffixes));
  }
  if (counts.size() > 1) {
    std::string kinds;
    for (const auto& [suffix, count] : counts) {
      kinds += strf("{}{} {}", kinds.empty() ? "" : ", ", count, suffix);
    }
    return fail(ErrorCode::kConfig, strf("the data files have different types: {}", kinds), where,
                "select one type with a glob pattern, such as 'folder/**/*.jsonl'");
  }
  return chosen;
}

std::string name_list(const std::vector<std::string>& names) {
  constexpr std::size_t kNamesMax = 10;
  std::string out;
  for (std::size_t i = 0; i < std::min(names.size(), kNamesMax); ++i) {
    out += (i == 0 ? "" : ", ") + names[i];
  }
  return names.size() > kNamesMax ? strf("{} and {} more", out, names.size() - kNamesMax) : out;
}

std::string absolute_place(const std::string& place) {
  std::string out = with_home(place);
  if (out.starts_with('/')) {
    return out;
  }
  while (out.starts_with("./")) {
    out.erase(0, 2);
  }
  std::error_code error;
  std::string folder;
  for (const char c : fs::current_path(error).string()) {
    // Within a pattern the folder's own name is meant as it is.
    const bool quoted = has_glob(out) && !is_there(out) && has_glob(std::string_view(&c, 1));
    folder += quoted ? strf("[{}]", c) : std::string(1, c);
  }
  return folder + "/" + out;
}

namespace {

// org/name.csv is a Hub id unless there is a folder org: datasets do have such names.
bool names_data_file(const std::string& place) {
  const std::string suffix = data_suffix(place);
  if (suffix.empty()) {
    return false;
  }
  const FileKind kind = kind_of(suffix.substr(0, suffix.find('.', 1)))->kind;
  const bool table = kind == FileKind::kCsv || kind == FileKind::kTsv || kind == FileKind::kText;
  return !table || std::ranges::count(place, '/') != 1 || is_there(fs::path(place).parent_path());
}

}  // namespace

Result<bool> find_local(Source& source) {
  const std::string place = with_home(source.word.place);
  const bool there = is_there(place);
  const bool path_shaped = place.starts_with('/') || place.starts_with("./") ||
                           place.starts_with("../") || place.starts_with('~') || place == "." ||
                           place == ".." || names_data_file(place);
  if (!there && !path_shaped && !has_glob(place)) {
    return false;
  }
  if (!there && !has_glob(place)) {
    YETO_TRY(refuse_missing(place, source.word));
  }
  if (source.word.config) {
    return fail(ErrorCode::kConflict, "a local path cannot have a config", source.word.text,
                "remove config=…; it applies only to Hub datasets");
  }
  if (is_there(fs::path(place) / "dataset_dict.json") ||
      is_there(fs::path(place) / "dataset_info.json")) {
    YETO_TRY(find_saved(place, source));
    return true;
  }
  const bool has_splits = !there || is_folder(place);
  if (!has_splits && source.word.split.value_or("train") != "train") {
    return no_split(
        source, "train (plain files have only this split; pass the other split's files directly)");
  }
  YETO_TRY(find_files(place, source));
  return true;
}

}  // namespace yeto::data
