// SPDX-License-Identifier: Apache-2.0
#include "yeto/data/rows/sources.h"

#include <algorithm>
#include <cmath>
#include <memory>

#include "yeto/base/format.h"
#include "yeto/base/place.h"
#include "yeto/data/rows/local_files.h"
#include "yeto/data/rows/parsed_rows.h"
#include "yeto/data/rows/remote.h"

namespace yeto::data {
namespace {

// Any text file can be read as rows, so a pattern that also matches notes would train on them.
Status refuse_stray_text(const Source& source) {
  const auto is_text = [](const SourceFile& file) { return file.kind == FileKind::kText; };
  const auto text = std::find_if(source.files.begin(), source.files.end(), is_text);
  if (text == source.files.end() ||
      std::all_of(source.files.begin(), source.files.end(), is_text)) {
    return Unit{};
  }
  return fail(ErrorCode::kConfig,
              strf("the pattern matches the text file {} and files of other types", text->name),
              source.word.text, "select one type, or pass the text files as a source of their own");
}

// Percentages are rounded as the datasets library rounds them.
Status resolve_slice(Source& source, const RowsRecipe& recipe) {
  SourceWord& word = source.word;
  if (!word.slice) {
    return Unit{};
  }
  const auto [from, to] = *word.slice;
  const bool is_absolute = !from.is_percent && !to.is_percent && from.value >= 0 && to.value >= 0;
  const std::uint64_t enough = is_absolute ? static_cast<std::uint64_t>(to.value) : UINT64_MAX;
  YETO_ASSIGN(const std::uint64_t count, ParsedRows(source, 0, recipe).skip(enough));
  const auto row_at = [all = static_cast<double>(count)](SliceEnd end) {
    const double row = end.is_percent ? std::nearbyint(end.value * all / 100) : end.value;
    return static_cast<std::uint64_t>(std::clamp(row < 0 ? all + row : row, 0.0, all));
  };
  word.skip = row_at(from);
  if (row_at(to) <= word.skip) {
    return fail(ErrorCode::kData, strf("the slice has none of the {} rows", count), word.text,
                "choose a wider slice");
  }
  word.rows = std::min(row_at(to) - word.skip, word.rows.value_or(UINT64_MAX));
  return Unit{};
}

class Finder {
 public:
  explicit Finder(const RowsRecipe& recipe) : recipe_(recipe) {}

  Status find(Source& source) {
    YETO_ASSIGN(const bool here, find_here(source));
    if (here) {
      return Unit{};
    }
    YETO_TRY(check_remote(source));
    if (is_object_url(source.word.place)) {
      return remote_->find_objects(source);
    }
    ++hub_sources_;
    Status found = remote_->find_hub(source, recipe_.revision);
    if (found || source.word.split || source.word.held_out ||
        found.error().hint.find(recipe_.mode_split) == std::string::npos) {
      return found;
    }
    source.word.split = recipe_.mode_split;  // The hint lists the splits that there are.
    return remote_->find_hub(source, recipe_.revision);
  }

  // --data-revision is for a single source of the Hub.
  Status check_revision() const {
    if (recipe_.revision.empty() || hub_sources_ == 1) {
      return Unit{};
    }
    return fail(ErrorCode::kConflict, "--data-revision needs exactly one Hub dataset",
                recipe_.revision, "give each dataset its own revision: org/name@REV");
  }

 private:
  Status check_remote(const Source& source) {
    if (recipe_.cache.empty()) {
      return fail(ErrorCode::kConfig, "no download folder is configured", source.word.text,
                  "set YETO_HOME or --cache-dir");
    }
    remote_ = remote_ == nullptr ? std::make_unique<Remote>(recipe_.cache) : std::move(remote_);
    return Unit{};
  }

  const RowsRecipe& recipe_;
  std::unique_ptr<Remote> remote_;
  std::size_t hub_sources_ = 0;
};

}  // namespace

Status add_digests(Source& source, bool wanted) {
  Sha256Stream all;
  for (SourceFile& file : source.files) {
    std::error_code error;
    file.bytes = std::filesystem::file_size(file.path, error);
    if (error) {
      return fail(io_error("cannot read file", file.name, error.value()));
    }
    if (wanted) {
      YETO_ASSIGN(file.digest, sha256_file(file.path));
      Bytes entry;
      ByteWriter writer(entry);
      writer.number(file.bytes);
      writer.raw(file.digest);
      all.update(entry);
    }
  }
  source.digest = wanted ? all.finish() : Sha256{};
  return Unit{};
}

std::vector<std::string> file_notes(const std::vector<Source>& sources) {
  std::vector<std::string> out;
  for (const Source& source : sources) {
    for (const auto* texts : {&source.notes, &source.doubts}) {
      for (const std::string& text : *texts) {
        out.push_back(strf("{}: {}", source.word.text, text));
      }
    }
  }
  return out;
}

Status check_left_out(const std::vector<Source>& sources, const Tolerance& tolerance) {
  for (const Source& source : sources) {
    if (source.refusal && tolerance.share < 1) {
      return fail(*source.refusal);
    }
    if (tolerance.is_strict && !source.doubts.empty()) {
      return fail(ErrorCode::kData, "--strict: " + source.doubts.front(), source.word.text,
                  "pass the files to read by name, move the others, or remove --strict");
    }
  }
  return Unit{};
}

Result<bool> find_here(Source& source) {
  if (source.word.caption || source.word.regularization.has_value()) {
    return fail(ErrorCode::kConflict, "caption= and reg= are for images and clips",
                source.word.text, "add --model-kind diffusion, or remove the option");
  }
  const std::string& place = source.word.place;
  if (is_object_url(place)) {
    return false;
  }
  if (Place(place).is_url()) {
    return fail(ErrorCode::kConfig, "a file:// URL needs an absolute path", source.word.text,
                "remove file://");
  }
  if (!Place(place).is_hub()) {
    YETO_ASSIGN(const bool local, find_local(source));
    if (local) {
      return true;
    }
  }
  if (!is_hub_id(place)) {
    return fail(ErrorCode::kNotFound, "there is no such file or folder", source.word.text,
                "for a dataset on the Hugging Face Hub, write org/name or hub:org/name");
  }
  return false;
}

Result<std::vector<Source>> find_sources(const RowsRecipe& recipe) {
  YETO_TRY(check_weights(recipe.sources));
  Finder finder(recipe);
  std::vector<Source> sources;
  for (const SourceWord& word : recipe.sources) {
    Source source;
    source.word = word;
    YETO_TRY(finder.find(source));
    YETO_TRY(refuse_stray_text(source));
    YETO_TRY(add_digests(source, recipe.digests));
    if (word.files && source.kind != SourceKind::kHub) {
      return fail(ErrorCode::kConflict, "files= is only for Hub datasets", word.text,
                  "name the files in the path");
    }
    YETO_TRY(resolve_slice(source, recipe));
    sources.push_back(std::move(source));
  }
  YETO_TRY(finder.check_revision());
  return sources;
}

}  // namespace yeto::data
