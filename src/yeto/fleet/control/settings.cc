// SPDX-License-Identifier: Apache-2.0
#include "yeto/fleet/control/settings.h"

#include "yeto/base/words.h"
#include "yeto/config/conditions.h"
#include "yeto/fleet/catalogue/catalogue.h"
#include "yeto/fleet/run/commands.h"
#include "yeto/fleet/run/registry.h"
#include "yeto/fleet/run/ulid.h"
#include "yeto/fleet/spec/backups.h"

namespace yeto::fleet {
namespace {

std::optional<double> limit(const FlagValues& flags, FlagName name) {
  return number_of(flags.text(name));
}

RentConfig common_config(const RunRecord& record) {
  RentConfig out;
  out.run = strf("{}-{}", record.name, run6(record.run_id));
  out.poll = from_seconds(record.flags.number("controller-poll", seconds(out.poll)));
  out.second_look = std::min(out.second_look, out.poll / 2);
  out.patience = record.flags.on("retry-until-up")
                     ? std::nullopt
                     : std::optional(core_config(record).recover_timeout);
  return out;
}

}  // namespace

RentConfig rent_config(const RunRecord& record) {
  RentConfig out = common_config(record);
  out.offers = record.offers;
  out.waits_for_stock = core_config(record).waits_for_stock;
  // Nodes send a heartbeat every second, so a timeout below three seconds is ignored.
  if (const double dead_s = number_of(variable("YETO_NODE_TIMEOUT_S")).value_or(0); dead_s >= 3) {
    out.dead = from_seconds(std::min(dead_s, 86400.0));
    out.suspect = out.dead / 3;
  }
  out.usd_h_max = limit(record.flags, "budget");
  out.usd_max = limit(record.flags, "max-cost");
  if (const auto hours = limit(record.flags, "max-hours")) {
    out.time_max = from_seconds(3600 * *hours);
  }
  out.began = from_seconds(record.created_at);
  out.earlier_heads_usd = record.earlier_heads_usd;
  out.head_usd_h = record.has_head() ? head_offer(record).usd_h : 0;
  out.head_disk_usd_h = record.has_head() ? disks_usd_h(head_offer(record).slot) : 0;
  out.store_usd_h = record.store_usd_h;
  out.last_download_usd = record.last_download_usd;
  // The dearest island of an RL run may be its only trainer, so none is given up for the budget.
  out.islands_min =
      record.trainer_seats() < record.seats() ? record.seats() : core_config(record).islands_min;
  out.keep_done = record.flags.on("keep");
  out.keep_failed = out.keep_done || record.flags.on("keep-abandoned");
  out.retries_max["modal"] = static_cast<int>(record.flags.integer("modal-retries"));
  out.life_max["modal"] = cloud_options(record).life_s * kSecond;
  return out;
}

RentConfig head_config(const RunRecord& record) {
  RentConfig out = common_config(record);
  out.offers[kHeadSeat] = {head_offer(record)};
  if (!head_offer(record).slot.is_rented() && out.patience) {
    out.patience = 0;  // somebody waits at a terminal, and can mend it
  }
  return out;
}

PricedSlot head_offer(const RunRecord& record) {
  const std::string place = record.flags.text("syncer-region");
  if (place.starts_with("ssh:")) {
    return {{.cloud = "ssh", .hosts = {place.substr(4)}}};
  }
  const std::vector<std::string> parts = split(place, '/');
  Slot slot{.cloud = parts.size() > 1 ? parts.front() : "aws", .region = parts.back()};
  if (const Cloud* cloud = catalogue().cloud(place); cloud != nullptr && cloud->is_rented()) {
    slot = {.cloud = place};
  }
  slot.options["mem"].value = record.flags.text("syncer-memory");
  if (record.flags.has("syncer-instance-type")) {
    slot.options["type"].value = record.flags.text("syncer-instance-type");
  } else if (config::exchanges_gradients(record.flags)) {
    slot.options["cpus"].value = "8";  // The planner's `syncer_cores`, with two threads each.
  }
  if (slot.cloud != "modal") {
    slot.options["disk"].value = record.flags.text("disk-size");
  }
  return {slot, record.flags.number("head-cost")};
}

HeadEndpoints head_endpoints(const RunRecord& record, const std::string& address) {
  const auto named = net::parse_address(record.flags.text("syncer-public-addr"));
  const std::vector<std::string> mapped = split(address, ',');
  if (!named && mapped.size() == 2) {
    return {net::parse_address(mapped[0]).value_or(net::Address{}),
            net::parse_address(mapped[1]).value_or(net::Address{})};
  }
  const std::string host = named ? named->host : address;
  const std::uint16_t port = listen_address(record).port;
  return {{host, port}, {host, static_cast<std::uint16_t>(port + 1)}};
}

std::string head_host(const RunRecord& record) {
  return record.has_head() ? joined(head_offer(record).slot.hosts) : "";
}

bool can_hold_result(const RunRecord& record, const Slot& island) {
  return record.has_head() && can_keep_backup(island, head_host(record));
}

CloudOptions cloud_options(const RunRecord& record) {
  CloudOptions out{record.run_id};
  if (const auto hours = limit(record.flags, "max-hours")) {
    out.expires_at = wall_now() + 3600 * *hours;
  }
  // The SDKs answer only when the machine has booted.
  out.create_limit = from_seconds(record.flags.number("offer-timeout")) + RentConfig{}.boot;
  out.life_s = record.flags.integer("modal-timeout-s", out.life_s);
  const int port = listen_address(record).port;
  out.head_ports = {port, port + 1};
  out.model_store = record.flags.text("model-store");
  out.offer_timeout_s = record.flags.number("offer-timeout");
  // These have few CPU machines, and bill no traffic that the plan knows of.
  const std::string place = record.flags.text("syncer-region");
  out.head_may_move = !record.flags.given("syncer-region") &&
                      (place.starts_with("runpod/") || place.starts_with("verda/"));
  return out;
}

std::set<std::string> clouds_of(const RunRecord& record) {
  std::set<std::string> out;
  for (const auto& [seat, offers] : record.offers) {
    for (const PricedSlot& offer : offers) {
      if (offer.slot.is_rented()) {
        out.insert(offer.slot.cloud);
      }
    }
  }
  return out;
}

Status check_timeouts(const RunRecord& record) {
  const auto time_of = [&](FlagName flag) {
    return record.flags.number(flag) / (flag.ends_with("-ms") ? 1000 : 1);
  };
  struct Nested {
    FlagName inner;
    FlagName outer;
  };
  for (const auto& [inner, outer] : {Nested{"controller-poll", "recover-timeout"},
                                     {"offer-timeout", "recover-timeout"},
                                     {"lease-ms", "stall-timeout"},
                                     {"lease-ms", "orphan-timeout"}}) {
    const bool counts = outer != std::string_view("recover-timeout") || !clouds_of(record).empty();
    if (counts && time_of(outer) > 0 && time_of(inner) > time_of(outer)) {
      return fail(ErrorCode::kConflict,
                  strf("--{} ({:g} s) must not exceed --{} ({:g} s)", inner, time_of(inner), outer,
                       time_of(outer)),
                  "", "lower the first or raise the second");
    }
  }
  return Unit{};
}

std::string timeouts_text(const RunRecord& record) {
  const RentConfig rent = rent_config(record);
  const CoreConfig core = core_config(record);
  const std::pair<const char*, Nanos> rows[] = {
      {"suspect", rent.suspect},
      {"dead", rent.dead},
      {"poll", rent.poll},
      {"create", cloud_options(record).create_limit},
      {"boot", rent.boot},
      {"source build", rent.source_build},
      {"setup", core.setup_timeout},
      {"drain", rent.drain},
      {"recovery", core.recover_timeout},
      {"stall", core.stall_timeout},
      {"teardown", rent.teardown},
      {"orphan", from_seconds(record.flags.number("orphan-timeout"))}};
  std::string out;
  for (const auto& [name, time] : rows) {
    out += strf("{}{} {:g} s", out.empty() ? "" : ", ", name, seconds(time));
  }
  return out;
}

}  // namespace yeto::fleet
