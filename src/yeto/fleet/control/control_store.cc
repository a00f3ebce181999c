// SPDX-License-Identifier: Apache-2.0
#include "yeto/fleet/control/control_store.h"

#include <cstdlib>

#include "yeto/base/digest.h"
#include "yeto/base/words.h"
#include "yeto/fleet/relay/files.h"
#include "yeto/fleet/run/bucket_places.h"
#include "yeto/fleet/run/ulid.h"
#include "yeto/store/remote_store.h"

namespace yeto::fleet {
namespace {

using store::ObjectStore;
using store::PutMode;

constexpr std::uint64_t kFileBytesMax = std::uint64_t{64} << 30;
constexpr const char* kStartFiles = "start-files";
constexpr std::uint64_t kSmallBytes = std::uint64_t{1} << 20;

std::string folder_of(const RunRecord& record) {
  return strf("{}.{}", record.name, run6(record.run_id));
}

Result<std::shared_ptr<ObjectStore>> open(const std::string& place, const std::string& folder) {
  return store::open_store((std::filesystem::path(place) / folder).string());
}

Result<std::string> text_of(const ObjectStore& store, const std::string& key) {
  YETO_ASSIGN(const Bytes bytes, store.get(key, kFileBytesMax));
  return std::string(bytes.begin(), bytes.end());
}

std::string replaced(std::string text, std::string_view from, std::string_view to) {
  for (std::size_t at = text.find(from); at != text.npos; at = text.find(from, at + to.size())) {
    text.replace(at, from.size(), to);
  }
  return text;
}

// Keys sort by their numbers.
std::string numbered(std::string_view word, std::uint64_t number) {
  return strf("{}{:08}", word, number);
}

std::string key_of(std::uint64_t epoch, const std::string& name) {
  return numbered("e", epoch) + "." + replaced(name, "/", "__");
}

struct Listing {
  std::uint64_t epoch = 0;
  std::map<std::string, std::string> keys;  // by file
};
Result<Listing> list(const ObjectStore& store) {
  YETO_ASSIGN(const std::vector<std::string> keys, store.list());
  Listing out;
  for (const std::string& key : keys) {
    const std::string name = replaced(key.substr(key.find('.') + 1), "__", "/");
    if (key.starts_with("epoch-")) {
      out.epoch = std::strtoull(key.c_str() + key.find('-') + 1, nullptr, 10);
    } else if (key.starts_with("e0") && is_plain_name(name) && !name.starts_with("security")) {
      out.keys[name] = key;
    }
  }
  return out;
}

// A stored best version counts as a part of the result.
ControlStore::Depth depth_of(const std::string& name) {
  return name.starts_with("artifacts") || name.find("/best/") != name.npos
             ? ControlStore::Depth::kResult
         : name.find('/') != name.npos ? ControlStore::Depth::kLogs
                                       : ControlStore::Depth::kState;
}

struct Claims {
  std::size_t count = 0;
  std::string newest = {};  // a folder
};
Result<Claims> claims_of(const std::string& place, const std::string& name) {
  if (std::error_code problem;
      !Place(place).is_url() && !std::filesystem::exists(place + "/" + name, problem)) {
    return Claims{};  // opening would make it
  }
  YETO_ASSIGN(const auto store, open(place, name));
  YETO_ASSIGN(const std::vector<std::string> keys, store->list());
  Claims out{static_cast<std::size_t>(std::ranges::count_if(
      keys, [](const std::string& key) { return key.starts_with("claim-"); }))};
  if (out.count > 0) {
    YETO_ASSIGN(out.newest, text_of(*store, numbered("claim-", out.count)));
  }
  return out;
}

Status check_free(const std::string& place, const std::string& name, const Claims& claims) {
  if (claims.count == 0) {
    return Unit{};
  }
  YETO_ASSIGN(const auto run, open(place, claims.newest));
  YETO_ASSIGN(Listing listing, list(*run));
  // A lease says when it was renewed, and the run's state then.
  const std::string state =
      split(text_of(*run, listing.keys["lease"]).value_or("unknown"), ' ').back();
  if (is_terminal(run_state_of(state).value_or(RunState::kPending))) {
    return Unit{};
  }
  return fail(ErrorCode::kNameTaken,
              strf("the name {} is in use by run {}, which is {}", name, claims.newest, state),
              place,
              strf("yeto down {} --control-store {}; or choose another --name", name, place));
}

// By digest, since a key cannot hold every name that a file can have.
Status put_start_files(const RunPaths& paths, ObjectStore& run) {
  std::string index;  // as sha256sum writes it
  for (const auto& place : {paths.lineage_json(), paths.parent(), paths.code()}) {
    for (const FileEntry& file : files_in(paths.root, place)) {
      YETO_ASSIGN(const Sha256 digest, sha256_file(paths.root / file.name));
      YETO_TRY(run.upload("file-" + hex(digest), paths.root / file.name, kFileBytesMax));
      index += strf("{}  {}\n", hex(digest), file.name);
    }
  }
  if (!index.empty()) {
    YETO_TRY(run.put(kStartFiles, index, PutMode::kReplace));
  }
  return Unit{};
}

}  // namespace

Result<std::unique_ptr<ControlStore>> ControlStore::of(const RunPaths& paths,
                                                       const RunRecord& record) {
  if (!record.has_control_store()) {
    return nullptr;
  }
  YETO_ASSIGN(auto store, open(record.run_spec().places.control.text(), folder_of(record)));
  return std::make_unique<ControlStore>(std::move(store), paths, record.resumed);
}

Status ControlStore::take() {
  YETO_ASSIGN(const Listing before, list(*store_));
  YETO_ASSIGN(const bool won, store_->put(numbered("epoch-", before.epoch + 1),
                                          utc_text(wall_now()), PutMode::kCreate));
  if (!won) {
    return fail(ErrorCode::kFenced, "another controller has just taken over the run",
                store_->place());
  }
  epoch_ = before.epoch + 1;
  // Read only now: for what the one before writes from here on, it creates nothing.
  YETO_ASSIGN(const bool ahead, is_ahead());
  if (ahead) {
    YETO_TRY(pull(Depth::kLogs, paths_.state_json()));
  }
  return push(Depth::kState);
}

Result<bool> ControlStore::is_ahead() const {
  YETO_ASSIGN(const Listing listing, list(*store_));
  const auto key = listing.keys.find(paths_.journal().filename());
  if (key == listing.keys.end()) {
    return false;
  }
  YETO_ASSIGN(const std::string journal, text_of(*store_, key->second));
  return journal.size() > size_of(paths_.journal());
}

Status ControlStore::pull_start_files() const {
  const Result<std::string> index = text_of(*store_, kStartFiles);
  if (!index) {
    return index.error().code == ErrorCode::kNotFound ? Status() : fail(index.error());
  }
  for (const std::string& line : split(*index, '\n')) {
    const std::string digest = line.substr(0, line.find(' '));
    const std::string name = line.substr(std::min(line.size(), digest.size() + 2));
    const bool known = name.starts_with("parent/") || name.starts_with("code/") ||
                       name == paths_.lineage_json().filename();
    if (std::error_code problem;
        known && is_plain_name(name) && !std::filesystem::exists(paths_.root / name, problem)) {
      YETO_ASSIGN(const std::string bytes, text_of(*store_, "file-" + digest));
      if (hex(sha256(as_bytes_view(bytes))) != digest) {
        return fail(ErrorCode::kDamaged, name + " does not match its digest", store_->place());
      }
      YETO_TRY(put_file(paths_.root / name, bytes));
    }
  }
  return Unit{};
}

Status ControlStore::push(Depth depth, bool last) {
  const MutexLock lock(mutex_);
  const auto put = [&](const std::string& name, const std::string& text) {
    return store_->put(key_of(epoch_, name), text, PutMode::kReplace);
  };
  // Read first and written last: who finds a state finds all that it speaks of.
  const RunState now = read_state(paths_).value_or(StoredState{}).state;
  const Result<std::string> state = read_text_file(paths_.state_json());
  std::vector<FileEntry> files = shown_files(paths_);
  for (const auto& place : {paths_.resumed_json(), paths_.artifacts()}) {
    std::ranges::move(files_in(paths_.root, place), std::back_inserter(files));
  }
  for (const FileEntry& file : files) {
    // Objects cannot be appended to, so a large log is sent each time it has grown by a tenth.
    const std::uint64_t before = pushed_[file.name];
    const bool waits = !last && depth_of(file.name) == Depth::kLogs && before > kSmallBytes &&
                       file.bytes < before + before / 10;
    const bool changed = file.bytes != before || paths_.root / file.name == paths_.status_json();
    if (changed && !waits && depth_of(file.name) <= depth &&
        paths_.root / file.name != paths_.state_json()) {
      const bool is_result = depth_of(file.name) == Depth::kResult;
      const std::string name =
          is_result ? result_ + file.name.substr(file.name.find('/') + 1) : file.name;
      YETO_TRY(store_->upload(key_of(epoch_, name), paths_.root / file.name, kFileBytesMax));
      pushed_[file.name] = file.bytes;
    }
  }
  if (state) {
    YETO_TRY(put(paths_.state_json().filename(), *state));
  }
  YETO_TRY(put("lease", strf("{:.0f} {}", wall_now(), run_state_name(now))));
  YETO_ASSIGN(const Listing listing, list(*store_));
  fenced_ = listing.epoch > epoch_;
  return fenced_ ? fail(ErrorCode::kFenced, "a newer controller has taken over the run",
                        store_->place())
                 : Status(Unit{});
}

Result<double> ControlStore::pull(Depth depth, const std::filesystem::path& state_to) const {
  YETO_ASSIGN(const Listing listing, list(*store_));
  double renewed = 0;
  for (const auto& [name, key] : listing.keys) {
    const bool is_result = name.starts_with(result_);
    const std::filesystem::path file =
        is_result ? paths_.artifacts() / name.substr(result_.size()) : paths_.root / name;
    if (name.starts_with("artifacts") &&
        (!is_result || !is_plain_name(name.substr(result_.size())))) {
      continue;
    }
    // A record names programs, which whoever has the run's keys would start.
    if (depth_of(name) > depth || file == paths_.run_json() ||
        (file == paths_.resumed_json() && size_of(paths_.run_token()) > 0)) {
      continue;
    }
    if (name == "lease") {
      YETO_ASSIGN(const std::string text, text_of(*store_, key));
      renewed = number_of(split(text, ' ').front()).value_or(0);
    } else {
      YETO_TRY(store::download_file(*store_, key, file == paths_.state_json() ? state_to : file,
                                    kFileBytesMax));
    }
  }
  return renewed;
}

Status ControlStore::put_relay(const std::string& address) {
  YETO_TRY(store_->put("relay", address, PutMode::kReplace));
  return Unit{};
}

Status ControlStore::put_stop(const std::string& request) {
  YETO_TRY(store_->put(stop_key_, request, PutMode::kReplace));
  return Unit{};
}

Result<std::string> ControlStore::get_stop() const { return text_of(*store_, stop_key_); }

std::string checkpoint_url(const RunRecord& record) {
  return (control_folder(record) / "syncer").url();
}

Status check_name(const std::string& place, const std::string& name) {
  YETO_ASSIGN(const Claims claims, claims_of(place, name));
  return check_free(place, name, claims);
}

Status claim_name(const RunPaths& paths, const RunRecord& record) {
  const std::string place = record.run_spec().places.control.text();
  YETO_ASSIGN(const Claims claims, claims_of(place, record.name));
  if (claims.newest == folder_of(record)) {  // It is resumed.
    return Unit{};
  }
  YETO_TRY(check_free(place, record.name, claims));
  YETO_ASSIGN(const auto run, open(place, folder_of(record)));
  YETO_TRY(put_start_files(paths, *run));
  YETO_TRY(run->put("run.json", run_record_json(record), PutMode::kCreate));
  YETO_ASSIGN(const auto names, open(place, record.name));
  YETO_ASSIGN(const bool won, names->put(numbered("claim-", claims.count + 1), folder_of(record),
                                         PutMode::kCreate));
  return won ? Status(Unit{})
             : fail(ErrorCode::kNameTaken,
                    strf("another launch has just taken the name {}", record.name), place,
                    "choose another --name");
}

Result<std::pair<std::string, std::string>> find_in_store(const std::string& place,
                                                          const std::string& name) {
  YETO_ASSIGN(const Claims claims, claims_of(place, name));
  if (!claims.newest.starts_with(name + ".") || claims.newest.find('/') != std::string::npos) {
    return fail(ErrorCode::kNotFound, strf("there is no run \"{}\"", name), place);
  }
  YETO_ASSIGN(const auto run, open(place, claims.newest));
  YETO_ASSIGN(std::string record, text_of(*run, "run.json"));
  return std::pair(claims.newest, std::move(record));
}

}  // namespace yeto::fleet
