// SPDX-License-Identifier: Apache-2.0
#include "yeto/fleet/relay/cut_transfer.h"

#include <fcntl.h>
#include <unistd.h>

#include <cerrno>

#include "yeto/base/log.h"
#include "yeto/fleet/relay/files.h"

namespace yeto::fleet {
namespace {

namespace fs = std::filesystem;

Status receive_cut(const RelayCall& call, int seat, CutWriter& writer) {
  const std::string name = strf("{}/{}", seat, store::snapshot_name(writer.cut().step));
  while (writer.received() < writer.cut().bytes) {
    YETO_ASSIGN(const Reply reply, call({"cut-get", name, writer.received()}));
    YETO_TRY(writer.append(reply.bytes));
  }
  return Unit{};
}

}  // namespace

Result<CutReader> CutReader::open(const fs::path& folder) {
  CutReader out;
  YETO_ASSIGN(out.cut_, store::read_snapshot(folder));
  for (const store::Snapshot::File& file : out.cut_.files) {
    if (!out.files_.emplace_back(::open((folder / file.name).c_str(), O_RDONLY | O_CLOEXEC))) {
      return fail(ErrorCode::kDamaged, "cannot open " + file.name, folder.string());
    }
  }
  return out;
}

Result<std::string> CutReader::read(std::uint64_t offset) const {
  for (std::size_t i = 0; i < files_.size(); offset -= cut_.files[i++].bytes) {
    if (offset < cut_.files[i].bytes) {
      std::string out(std::min<std::uint64_t>(cut_.files[i].bytes - offset, kChunkBytes), '\0');
      if (::pread(files_[i].get(), out.data(), out.size(), static_cast<off_t>(offset)) !=
          std::ssize(out)) {
        return fail(ErrorCode::kDamaged, cut_.files[i].name + " is truncated or unreadable");
      }
      return out;
    }
  }
  return std::string();
}

CutWriter::CutWriter(store::Snapshot cut, fs::path root)
    : cut_(std::move(cut)), root_(std::move(root)), draft_(root_ / "arriving") {
  std::error_code problem;  // The first write reports it.
  fs::remove_all(draft_, problem);
  fs::create_directories(draft_, problem);
}

CutWriter::~CutWriter() {
  std::error_code problem;
  fs::remove_all(draft_, problem);
}

Status CutWriter::finish_files() {
  for (; file_ < cut_.files.size() && in_file_ == cut_.files[file_].bytes; ++file_) {
    const store::Snapshot::File& file = cut_.files[file_];
    if (hex(digest_->finish()) != file.sha256) {
      return fail(ErrorCode::kDamaged, file.name + " does not match its checksum");
    }
    YETO_TRY(append_to(draft_ / file.name, ""));  // An empty file has had no chunk.
    digest_.emplace();
    in_file_ = 0;
  }
  return Unit{};
}

Status CutWriter::append(std::string_view bytes) {
  YETO_TRY(finish_files());
  if (bytes.empty() || file_ == cut_.files.size() ||
      bytes.size() > cut_.files[file_].bytes - in_file_) {
    return fail(ErrorCode::kDamaged, "the snapshot's files do not match its manifest");
  }
  const fs::path path = draft_ / cut_.files[file_].name;
  const FileHandle out(::open(path.c_str(), O_WRONLY | O_CREAT | O_APPEND | O_CLOEXEC, 0644));
  YETO_TRY(out ? write_all(out.get(), as_bytes_view(bytes), path) : Unit{});
  if (!out || ::fsync(out.get()) != 0) {  // One fsync of a whole file could take minutes.
    return fail(io_error("cannot write", path.string(), errno));
  }
  digest_->update(as_bytes_view(bytes));
  in_file_ += bytes.size();
  received_ += bytes.size();
  YETO_TRY(finish_files());
  return received_ == cut_.bytes ? store::publish_snapshot(cut_, draft_, root_) : Unit{};
}

Result<Reply> CutInbox::answer(const Request& request) {
  if (request.method == "cut-offer") {
    return offer(request.bytes);
  }
  if (request.method == "cut-put") {
    return put(request);
  }
  for (const std::int64_t step : store::snapshot_steps(root_)) {
    const std::string name = store::snapshot_name(step);
    if (request.method == "cut-get" && request.name.ends_with(name)) {
      YETO_ASSIGN(const CutReader reader, CutReader::open(root_ / name));
      YETO_ASSIGN(std::string bytes, reader.read(request.offset));
      return Reply{.bytes = std::move(bytes)};
    }
    if (request.method == "cut-find" &&
        (request.offset == 0 || std::cmp_less(step, request.offset))) {
      YETO_ASSIGN(std::string manifest, read_chunk(root_ / name / store::kSnapshotManifest, 0));
      return Reply{.size = static_cast<std::uint64_t>(step), .bytes = std::move(manifest)};
    }
  }
  return Reply{};
}

Result<Reply> CutInbox::offer(const std::string& manifest) {
  YETO_ASSIGN(store::Snapshot cut, store::parse_snapshot(manifest));
  if (cut.step <= store::newest_snapshot_step(root_)) {
    return Reply{.size = cut.bytes};
  }
  if (!writer_ || writer_->cut().manifest != manifest) {
    writer_.emplace(cut, root_);
    std::error_code problem;
    if (const std::uint64_t free = fs::space(root_, problem).available; free < cut.bytes) {
      writer_.reset();
      return fail(ErrorCode::kIo, strf("it needs {}, and the controller's disk has {} free",
                                       human_bytes(static_cast<double>(cut.bytes)),
                                       human_bytes(static_cast<double>(free))));
    }
  }
  return Reply{.size = writer_->received()};
}

Result<Reply> CutInbox::put(const Request& request) {
  if (!writer_ || request.name != store::snapshot_name(writer_->cut().step) ||
      request.offset != writer_->received()) {
    return fail(ErrorCode::kProtocol, "the upload must begin with a new offer");
  }
  const Status written = writer_->append(request.bytes);
  const Reply reply{.size = writer_->received()};
  if (!written || reply.size == writer_->cut().bytes) {
    writer_.reset();
    YETO_TRY(written);
    const std::vector<std::int64_t> steps = store::snapshot_steps(root_);
    for (std::size_t i = keep_; i < steps.size(); ++i) {
      std::error_code problem;
      fs::remove_all(root_ / store::snapshot_name(steps[i]), problem);
    }
  }
  return reply;
}

Status send_cut(const RelayCall& call, const CutReader& reader,
                const std::function<bool(std::uint64_t)>& on_progress) {
  const store::Snapshot& cut = reader.cut();
  YETO_ASSIGN(Reply reply, call({.method = "cut-offer", .bytes = cut.manifest}));
  while (reply.size < cut.bytes) {
    if (!on_progress(cut.bytes - reply.size)) {
      return fail(ErrorCode::kClosed, "the upload was interrupted");
    }
    Request request{"cut-put", store::snapshot_name(cut.step), reply.size};
    YETO_ASSIGN(request.bytes, reader.read(reply.size));
    YETO_ASSIGN(reply, call(request));
  }
  return Unit{};
}

Status fetch_cut(const RelayCall& call, int seat, const fs::path& root, std::int64_t above) {
  Status fetched = Unit{};
  for (std::uint64_t below = 0;;) {
    YETO_ASSIGN(const Reply found, call({"cut-find", std::to_string(seat), below}));
    if (std::cmp_less_equal(found.size, above)) {
      return above > 0 ? Unit{} : fetched;
    }
    fetched = store::parse_snapshot(found.bytes).and_then([&](const store::Snapshot& cut) {
      CutWriter writer(cut, root);
      return receive_cut(call, seat, writer);
    });
    if (fetched || fetched.error().code != ErrorCode::kDamaged) {
      return fetched;
    }
    below = found.size;
    log(LogLevel::kWarn, "relay", "skipping the damaged snapshot of round {}: {}", below,
        fetched.error().what);
  }
}

}  // namespace yeto::fleet
