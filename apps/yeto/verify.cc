// SPDX-License-Identifier: Apache-2.0
// `yeto verify`: an artifact compared with all that it came from.
#include <algorithm>
#include <cstdio>
#include <filesystem>

#include "cli.h"
#include "verbs.h"
#include "verify.h"
#include "yeto/base/process.h"
#include "yeto/fleet/run/ulid.h"
#include "yeto/lineage/lineage.h"

namespace yeto::apps {
namespace {

namespace fs = std::filesystem;
using lineage::Link;
using lineage::Verdict;

// The sources of the Python package that lies beside this program, if it came in a wheel.
fs::path find_package() {
  std::error_code problem;
  const fs::path library = fs::path(own_program()).parent_path().parent_path() / "lib";
  for (const fs::directory_entry& entry : fs::directory_iterator(library, problem)) {
    const fs::path package = entry.path() / "site-packages" / "yeto";
    if (fs::exists(package / "learner", problem)) {
      return package;
    }
  }
  return {};
}

fs::path find_run(const artifact::Manifest& manifest) {
  const std::string id = manifest.run.id.value_or("");
  for (const fleet::RunPaths& paths : open_registry().list()) {
    if (!id.empty() && look_at(paths).run_id == id) {
      return paths.root;
    }
  }
  return {};
}

Result<std::vector<Link>> trace(const VerbLine& line) {
  YETO_ASSIGN(const artifact::Manifest manifest, artifact::read_manifest(line.name));
  lineage::Places places;
  for (const std::string& folder : line.values.list("adapter")) {
    places.parents.emplace_back(folder);
  }
  if (line.values.has("base")) {
    places.base = line.values.text("base");
  }
  places.data = line.values.list("data");
  for (const std::string& key : line.values.list("signer")) {
    YETO_ASSIGN(places.signers.emplace_back(), artifact::read_public_key(key));
  }
  places.run = find_run(manifest);
  places.package = find_package();
  places.deep = line.values.on("deep");
  return lineage::trace(line.name, places);
}

}  // namespace

int run_verify(int argc, char** argv) {
  const VerbLine line = read_verb_line(fleet::kVerify, argc, argv);
  if (line.exit) {
    return *line.exit;
  }
  const Result<std::vector<Link>> links = trace(line);
  if (!links) {
    return report(links.error(), line.json);
  }
  if (line.json) {
    print_answer(links_json(*links));
  } else {
    for (const Link& link : *links) {
      std::printf("%-9s  %-8s  %s\n", link.name.c_str(),
                  std::string(lineage::verdict_name(link.verdict)).c_str(), link.text.c_str());
    }
  }
  const bool strict = line.values.on("strict");
  const bool bad = std::any_of(links->begin(), links->end(), [&](const Link& link) {
    return link.verdict == Verdict::kMismatch || (strict && link.verdict == Verdict::kUnknown);
  });
  return bad ? error_exit_code(ErrorCode::kDamaged) : 0;
}

}  // namespace yeto::apps
