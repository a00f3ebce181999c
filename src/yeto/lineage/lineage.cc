// SPDX-License-Identifier: Apache-2.0
#include "yeto/lineage/lineage.h"

#include <algorithm>
#include <cstdlib>
#include <span>
#include <utility>

#include "yeto/adapter/model_identity.h"
#include "yeto/artifact/pipeline.h"
#include "yeto/artifact/private_text.h"
#include "yeto/artifact/trained.h"
#include "yeto/base/format.h"
#include "yeto/data/rows/media_files.h"
#include "yeto/data/rows/recipe.h"
#include "yeto/data/rows/sources.h"
#include "yeto/lineage/parent.h"
#include "yeto/migrate/sources.h"

namespace yeto::lineage {
namespace {

namespace fs = std::filesystem;
using artifact::Manifest;
using artifact::ParentPart;

std::string short_digest(const std::optional<Sha256>& digest) {
  return digest ? hex(*digest).substr(0, 12) : "unknown";
}

std::string differs(std::string_view what, const std::optional<Sha256>& expected,
                    const Sha256& found, const fs::path& where) {
  return strf("{}: expected {}, found {} in {}", what, hex(expected.value_or(Sha256{})), hex(found),
              where.string());
}

std::string error_text(const Error& error) { return strf("{} ({})", error.what, error.where); }

// A loader would take an added model.safetensors in place of signed shards. What the Hub and git
// add does no harm, and only an artifact's own manifest claims to name all files.
Status check_nothing_added(const fs::path& folder, const Manifest& manifest) {
  if (!fs::exists(folder / artifact::kManifestName)) {
    return Unit{};
  }
  YETO_ASSIGN(const std::vector<std::string> names, artifact::list_files(folder));
  for (const std::string& name : names) {
    if (!manifest.files.contains(name) && name != "README.md" && !name.starts_with('.')) {
      return fail(ErrorCode::kDamaged, strf("{} is not listed in the manifest", name),
                  folder.string());
    }
  }
  return Unit{};
}

Status check_folder(const fs::path& folder, const Manifest& manifest) {
  YETO_TRY(artifact::check_files(folder, manifest, artifact::Depth::kBytes));
  return check_nothing_added(folder, manifest);
}

Link files_link(std::string name, const fs::path& folder, const Manifest& manifest) {
  if (const Status checked = check_folder(folder, manifest); !checked) {
    return {std::move(name), Verdict::kMismatch, error_text(checked.error())};
  }
  return {std::move(name), Verdict::kOk,
          strf("{} of {} files in {}", manifest.kind, manifest.files.size(), folder.string())};
}

Link signature_link(const fs::path& folder, const Places& places) {
  const auto signer = artifact::signer_of(folder);
  if (!signer) {
    return {"signature", Verdict::kMismatch, error_text(signer.error())};
  }
  const std::vector<artifact::PublicKey>& wanted = places.signers;
  if (!*signer) {
    return {"signature", wanted.empty() ? Verdict::kUnknown : Verdict::kMismatch, "not signed"};
  }
  if (!wanted.empty() && std::find(wanted.begin(), wanted.end(), **signer) == wanted.end()) {
    std::string keys;
    for (const artifact::PublicKey& key : wanted) {
      keys += (keys.empty() ? "" : " or ") + hex(key);
    }
    return {"signature", Verdict::kMismatch,
            strf("signed by another key: expected {}, found {} in {}", keys, hex(**signer),
                 folder.string())};
  }
  return {"signature", Verdict::kOk, strf("signed by the key {}", hex(**signer))};
}

// The chain as this artifact tells it, nearest first.
std::vector<ParentPart> ancestors_of(const Manifest& manifest) {
  std::vector<ParentPart> line = manifest.ancestors;
  if (manifest.parent) {
    line.insert(line.begin(), *manifest.parent);
  }
  return line;
}

// A child names its parent's files by digest, but not its parent's manifest: what that says of
// itself and of those before it has to be what the child says. Empty if it is.
std::string contradiction(std::span<const ParentPart> line, const Manifest& parent) {
  const auto differ = [](const auto& told, const auto& found) {
    return told && found && *told != *found;
  };
  const auto text = [](const ParentPart& part) {
    return strf("{} of run {} on base {}", short_digest(part.tree_sha256),
                part.run_id.value_or("unknown"), short_digest(part.base));
  };
  const std::vector<ParentPart> own = ancestors_of(artifact::child_of(parent, ""));
  for (std::size_t i = 0; i < std::min(line.size(), own.size()); ++i) {
    if (differ(line[i].tree_sha256, own[i].tree_sha256) || differ(line[i].base, own[i].base) ||
        differ(line[i].run_id, own[i].run_id)) {
      return strf("its manifest records a different lineage: expected {}, found {}", text(line[i]),
                  text(own[i]));
    }
  }
  return "";
}

struct Candidate {
  fs::path folder;
  Result<Manifest> manifest;
  bool used = false;
};

// A parent at hand: its files, who signed it, and what it says of those before it.
Link check_parent(std::string name, std::span<const ParentPart> line, const Candidate& parent,
                  const Places& places) {
  Link link = files_link(std::move(name), parent.folder, *parent.manifest);
  if (link.verdict != Verdict::kOk) {
    return link;
  }
  const std::string problem = contradiction(line, *parent.manifest);
  if (!problem.empty()) {
    return {link.name, Verdict::kMismatch, strf("{} ({})", problem, parent.folder.string())};
  }
  // Without a signature of its own it stands on that of the artifact, which names its files.
  if (fs::exists(parent.folder / artifact::kSignatureName)) {
    const Link signature = signature_link(parent.folder, places);
    link.verdict = signature.verdict;
    link.text =
        link.verdict == Verdict::kOk ? strf("{}; {}", link.text, signature.text) : signature.text;
  }
  return link;
}

// `line` begins with the parent that is looked for.
Link parent_link(std::span<const ParentPart> line, std::vector<Candidate>& candidates,
                 const Places& places) {
  const ParentPart& parent = line.front();
  const std::string name = parent.kind.value_or("parent");
  for (Candidate& candidate : candidates) {
    if (candidate.manifest && candidate.manifest->tree_sha256 == parent.tree_sha256 &&
        parent.tree_sha256) {
      candidate.used = true;
      return check_parent(name, line, candidate, places);
    }
  }
  return {name, Verdict::kUnknown,
          strf("{} of run {}, by {}: pass --adapter to check it", short_digest(parent.tree_sha256),
               parent.run_id.value_or("unknown"), parent.mode.value_or("unknown"))};
}

void add_parents(const Manifest& manifest, const Places& places, std::vector<Link>& links) {
  std::vector<Candidate> candidates;
  for (const fs::path& folder : places.parents) {
    candidates.push_back({folder, read_parent_manifest(folder)});
  }
  const std::vector<ParentPart> line = ancestors_of(manifest);
  for (std::size_t i = 0; i < line.size(); ++i) {
    links.push_back(parent_link(std::span(line).subspan(i), candidates, places));
  }
  for (const Candidate& candidate : candidates) {
    if (!candidate.manifest) {
      links.push_back({"adapter", Verdict::kMismatch, error_text(candidate.manifest.error())});
    } else if (!candidate.used) {
      const Sha256 found = candidate.manifest->tree_sha256.value_or(Sha256{});
      links.push_back(
          {"adapter", Verdict::kMismatch,
           line.empty()
               ? strf("{} is not a parent: this artifact was trained directly from the base model",
                      candidate.folder.string())
               : differs("different parent", line.front().tree_sha256, found, candidate.folder)});
    }
  }
}

Link run_link(const Manifest& manifest, const Places& places) {
  if (!manifest.run.id) {
    return {"run", Verdict::kUnknown, "not recorded"};
  }
  const std::string text =
      strf("{} ({}), global step {}", manifest.run.name.value_or("-"), *manifest.run.id,
           manifest.run.global_step ? strf("{}", *manifest.run.global_step) : "unknown");
  return places.run.empty() ? Link{"run", Verdict::kUnknown, text + ": not on this machine"}
                            : Link{"run", Verdict::kOk, text + " in " + places.run.string()};
}

Link base_link(const Manifest& manifest, const Places& places) {
  const artifact::BasePart& base = manifest.base;
  const std::string label = base.id.value_or("unknown");
  if (!base.tree_sha256) {
    return {"base", Verdict::kUnknown, label + ": its digest is not recorded"};
  }
  std::error_code problem;
  fs::path folder = places.base.value_or("");
  if (!places.base && base.source == "hub") {
    folder = hub_folder(base.id.value_or("")) / "snapshots" / base.revision.value_or("");
  } else if (!places.base) {
    folder = artifact::local_base_folder(base).value_or("");
  }
  if (!places.base && !fs::is_directory(folder, problem)) {
    return {"base", Verdict::kUnknown, label + ": not available locally; pass --base to check it"};
  }
  if (!places.base && !places.finds_base) {
    return {"base", Verdict::kUnknown,
            strf("{}: pass --deep to compare the weights in {}", label, folder.string())};
  }
  const auto found = adapter::identify_model(folder, artifact::ran_base_code(manifest));
  if (!found) {
    return {"base", Verdict::kMismatch, error_text(found.error())};
  }
  if (found->digest == *base.tree_sha256) {
    return {"base", Verdict::kOk, strf("{} in {}", label, folder.string())};
  }
  if (found->matches(base)) {  // That is only its manifest's word.
    return {"base", Verdict::kUnknown,
            strf("{}: {} is a copy that yeto merge has rewritten", label, folder.string())};
  }
  return {"base", Verdict::kMismatch, differs(label, base.tree_sha256, found->digest, folder)};
}

// One source as it is now. Its digest is over all its bytes.
Result<data::Source> find_source(const std::string& text, const Manifest& manifest, bool held_out) {
  YETO_ASSIGN(data::SourceWord word, data::parse_source(text));
  word.held_out = held_out;
  if (manifest.kind == artifact::kDiffusionAdapter) {
    data::Source source;
    source.word = std::move(word);
    YETO_ASSIGN(const bool here, data::find_media(source));
    if (!here) {
      return fail(ErrorCode::kNotFound, "images and clips are only checked in a folder", text);
    }
    YETO_TRY(data::add_digests(source, true));
    return source;
  }
  data::RowsRecipe recipe;
  recipe.sources.push_back(std::move(word));
  YETO_ASSIGN(std::vector<data::Source> found, data::find_sources(recipe));
  return std::move(found.front());
}

// `yeto verify --data` takes held-out sources too, for which a folder gives other files.
Result<data::Source> find_recorded_source(const std::string& text, const Manifest& manifest) {
  const auto is_recorded = [&](const Sha256& digest) {
    return std::ranges::count(manifest.data, digest, &artifact::SourcePart::content_sha256) > 0;
  };
  Result<data::Source> trained = find_source(text, manifest, false);
  if (trained && is_recorded(trained->digest)) {
    return trained;
  }
  const Result<data::Source> held_out = find_source(text, manifest, true);
  if (held_out && is_recorded(held_out->digest)) {
    return held_out;
  }
  for (const Sha256& digest :
       trained ? migrate::earlier_digests(trained->word, {}) : std::vector<Sha256>()) {
    trained->digest = is_recorded(digest) ? digest : trained->digest;
  }
  return trained;
}

void add_data(const Manifest& manifest, const Places& places, std::vector<Link>& links) {
  std::vector<std::pair<std::string, Sha256>> unused;
  for (const std::string& text : places.data) {
    const Result<data::Source> source = find_recorded_source(text, manifest);
    if (source) {
      unused.emplace_back(text, source->digest);
    } else {
      links.push_back({"data", Verdict::kMismatch, error_text(source.error())});
    }
  }
  std::vector<const artifact::SourcePart*> missing;
  for (const artifact::SourcePart& source : manifest.data) {
    const auto same = std::find_if(unused.begin(), unused.end(), [&](const auto& one) {
      return source.content_sha256 == one.second;
    });
    if (same == unused.end()) {
      missing.push_back(&source);
    } else {
      links.push_back({"data", Verdict::kOk, same->first});
      unused.erase(same);
    }
  }
  // What was given and is none of the recorded ones stands for one that was not found.
  for (const artifact::SourcePart* source : missing) {
    const std::string label = source->id.value_or("unknown");
    if (unused.empty()) {
      links.push_back(
          {"data", Verdict::kUnknown, label + ": not available locally; pass --data to check it"});
    } else {
      links.push_back(
          {"data", Verdict::kMismatch,
           differs(label, source->content_sha256, unused.front().second, unused.front().first)});
      unused.erase(unused.begin());
    }
  }
  for (const auto& [text, digest] : unused) {
    links.push_back({"data", Verdict::kMismatch, text + " was not trained on"});
  }
  if (manifest.data.empty() && places.data.empty()) {
    links.push_back({"data", Verdict::kUnknown, "not recorded"});
  }
}

// Other sources are no damage: a later version can do the same.
Link code_link(const Manifest& manifest, const Places& places) {
  const artifact::CodePart& code = manifest.code;
  const std::string label = strf("yeto {}, torch {}, transformers {}", code.yeto.value_or("-"),
                                 code.torch.value_or("-"), code.transformers.value_or("-"));
  if (!code.source_sha256 || places.package.empty()) {
    return {"code", Verdict::kUnknown, label + ": its source code is not available for comparison"};
  }
  std::vector<std::string> names;
  std::error_code problem;
  for (const fs::directory_entry& entry :
       fs::recursive_directory_iterator(places.package, problem)) {
    if (entry.path().extension() == ".py") {
      names.push_back(entry.path().lexically_relative(places.package).generic_string());
    }
  }
  const Result<artifact::Files> files = artifact::digest_files(places.package, names);
  const bool same = files && artifact::tree_digest(*files) == *code.source_sha256;
  return {"code", same ? Verdict::kOk : Verdict::kUnknown,
          label + (same ? " as installed here"
                        : ": the source code differs from what is installed here")};
}

}  // namespace

std::string_view verdict_name(Verdict verdict) {
  return verdict == Verdict::kOk ? "ok" : verdict == Verdict::kUnknown ? "unknown" : "MISMATCH";
}

Result<std::vector<Link>> trace(const fs::path& folder, const Places& places) {
  YETO_ASSIGN(const Manifest manifest, artifact::read_manifest(folder));
  std::vector<Link> links{files_link("files", folder, manifest), signature_link(folder, places)};
  add_parents(manifest, places, links);
  links.push_back(run_link(manifest, places));
  links.push_back(base_link(manifest, places));
  add_data(manifest, places, links);
  links.push_back(code_link(manifest, places));
  return links;
}

fs::path hub_folder(std::string id) {
  const auto variable = [](const char* name) {
    const char* value = std::getenv(name);
    return fs::path(value == nullptr ? "" : value);
  };
  fs::path cache = variable("HF_HUB_CACHE");
  if (cache.empty()) {
    const fs::path home = variable("HF_HOME");
    cache = (home.empty() ? variable("HOME") / ".cache" / "huggingface" : home) / "hub";
  }
  for (std::size_t at = id.find('/'); at != id.npos; at = id.find('/', at)) {
    id.replace(at, 1, "--");
  }
  return cache / ("models--" + id);
}

}  // namespace yeto::lineage
