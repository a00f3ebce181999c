// SPDX-License-Identifier: Apache-2.0
#include "yeto/fleet/control/newer_login.h"

#include "yeto/artifact/send.h"
#include "yeto/fleet/control/follower.h"
#include "yeto/fleet/control/handover.h"
#include "yeto/fleet/control/settings.h"
#include "yeto/fleet/providers/providers.h"
#include "yeto/fleet/relay/files.h"
#include "yeto/fleet/relay/renewed_login.h"
#include "yeto/fleet/run/delivery.h"

namespace yeto::fleet {
namespace {

std::filesystem::path login_history_file(const RunPaths& paths) {
  return paths.security() / "logins.json";
}

// With another account's credentials, the run would take its machines for terminated.
Status check_sees_machines(const RunPaths& paths, const RunRecord& record,
                           const std::string& cloud) {
  Status seen = Unit{};
  Providers providers(paths.known_hosts(), cloud_options(record));
  for (const auto& journal : {paths.far().journal(), paths.journal()}) {
    const Ledger ledger(read_journal(journal).value_or(std::vector<JournalEntry>()));
    for (int seat = kHeadSeat; seat < record.seats(); ++seat) {
      const Rental* rental = ledger.newest(seat);
      if (rental == nullptr || !rental->id || rental->ending ||
          !rental->offer.starts_with(cloud + ":")) {
        continue;
      }
      const Slot slot = seat == kHeadSeat ? head_offer(record).slot
                                          : parse_fleet(rental->offer).fleet.slots.at(0);
      YETO_ASSIGN(const std::vector<Machine> found,
                  providers.find(slot, rent_config(record).run + "-"));
      if (!found.empty()) {
        return Unit{};
      }
      seen = fail(ErrorCode::kPermission, "they do not see its machines on " + cloud);
    }
  }
  return seen;
}

Status check_newer_login(const RunPaths& paths, const RunRecord& record, const NewerLogin& login) {
  YETO_TRY(check_handover(record));
  for (const std::string& cloud : login.clouds) {
    YETO_TRY(check_sees_machines(paths, record, cloud));
  }
  if (Place(record.output).is_hub()) {
    YETO_TRY(artifact::check_remote(record.output, send_options(record.flags), record.run_id));
  }
  return Unit{};
}

Status send_to_head(const RunPaths& paths, const RunRecord& record, const NewerLogin& login) {
  Follower follower(paths, record);
  for (const auto& [name, text] : login.head_files) {
    YETO_TRY(follower.call({.method = "login-file", .name = name, .bytes = text}));
  }
  YETO_TRY(follower.call({.method = "login", .bytes = login.head_lines}));
  return Unit{};
}

}  // namespace

Status note_first_login(const RunPaths& paths, const RunRecord& record) {
  remove_renewed_login(paths);
  YETO_ASSIGN(const NewerLogin login, find_newer_login(record, "null"));
  return login.history.empty() ? Unit{} : put_file(login_history_file(paths), login.history, 0600);
}

Result<std::vector<std::string>> hand_over_newer_login(const RunPaths& paths,
                                                       const RunRecord& record) {
  const std::filesystem::path history = login_history_file(paths);
  if (size_of(history) == 0 || has_ended(paths)) {
    return std::vector<std::string>();
  }
  YETO_ASSIGN(const FileLock lock, FileLock::take(history.string() + ".lock", 60 * kSecond));
  YETO_ASSIGN(const NewerLogin login,
              find_newer_login(record, read_text_file(history).value_or("{}")));
  if (login.clouds.empty()) {
    return login.clouds;
  }
  // The follower needs them also for a head that does not answer, and sends them again later.
  const Status taken = check_newer_login(paths, record, login).and_then([&](Unit) {
    return add_to_renewed_login(paths, login.own_lines);
  });
  if (record.has_head() && !Follower(paths, record).call({"list"})) {
    return std::vector<std::string>();  // It may have ended the run and all machines.
  }
  YETO_TRY(taken);
  YETO_TRY(record.has_head() ? send_to_head(paths, record, login) : Unit{});
  YETO_TRY(put_file(history, login.history, 0600));
  return login.clouds;
}

}  // namespace yeto::fleet
