// SPDX-License-Identifier: Apache-2.0
#include "yeto/fleet/control/settings.h"

#include "yeto/base/words.h"
#include "yeto/fleet/catalogue/catalogue.h"
#include "yeto/fleet/run/commands.h"
#include "yeto/fleet/run/registry.h"
#include "yeto/fleet/run/ulid.h"
#include "yeto/fleet/spec/backups.h"
#include "yeto/fleet/spec/child_flags.h"

namespace yeto::fleet {
namespace {

RentConfig common_config(const RunRecord& record) {
  RentConfig out;
  out.run = machine_prefix(record.name, record.run_id);
  const RunSpec spec = record.run_spec();
  out.poll = spec.timeouts.poll;
  out.second_look = std::min(out.second_look, out.poll / 2);
  out.patience = spec.fleet.retries_until_up ? std::nullopt : std::optional(spec.timeouts.recover);
  return out;
}

}  // namespace

RentConfig rent_config(const RunRecord& record) {
  RentConfig out = common_config(record);
  const RunSpec spec = record.run_spec();
  out.offers = record.offers;
  out.waits_for_stock = core_config(record).waits_for_stock;
  // Nodes send a heartbeat every second, so a timeout below three seconds is ignored.
  if (const double dead_s = number_of(variable("YETO_NODE_TIMEOUT_S")).value_or(0); dead_s >= 3) {
    out.dead = from_seconds(std::min(dead_s, 86400.0));
    out.suspect = out.dead / 3;
  }
  out.usd_h_max = spec.limits.usd_h;
  out.usd_max = spec.limits.usd;
  if (const auto hours = spec.limits.hours) {
    out.time_max = from_seconds(3600 * *hours);
  }
  out.began = from_seconds(record.created_at);
  out.earlier_heads_usd = record.earlier_heads_usd;
  out.head_usd_h = record.has_head() ? spec.head.usd_h : 0;
  out.head_disk_usd_h = record.has_head() ? disks_usd_h(spec.head.slot) : 0;
  out.store_usd_h = record.store_usd_h;
  out.last_download_usd = record.last_download_usd;
  // The dearest island of an RL run may be its only trainer, so none is given up for the budget.
  out.islands_min =
      record.trainer_seats() < record.seats() ? record.seats() : core_config(record).islands_min;
  out.keep_done = spec.fleet.keeps_done;
  out.keep_failed = spec.fleet.keeps_failed;
  out.keep_unused = spec.timeouts.orphan;
  out.retries_max["modal"] = spec.fleet.modal_retries;
  out.life_max["modal"] = spec.timeouts.modal_life_s * kSecond;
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
  const RunSpec::Head head = record.run_spec().head;
  return {head.slot, head.usd_h};
}

HeadEndpoints head_endpoints(const RunRecord& record, const std::string& address) {
  const auto named = net::parse_address(record.run_spec().head.public_address);
  const std::vector<std::string> mapped = split(address, ',');
  if (!named && mapped.size() == 2) {
    return {net::parse_address(mapped[0]).value_or(net::Address{}),
            net::parse_address(mapped[1]).value_or(net::Address{})};
  }
  const std::string host = named ? named->host : address;
  return {{host, listen_address(record).port}, {host, relay_port(record)}};
}

std::string head_host(const RunRecord& record) {
  return record.has_head() ? joined(head_offer(record).slot.hosts) : "";
}

bool can_hold_result(const RunRecord& record, const Slot& island) {
  return record.has_head() && can_keep_backup(island, head_host(record));
}

CloudOptions cloud_options(const RunRecord& record) {
  const RunSpec spec = record.run_spec();
  CloudOptions out{record.run_id};
  if (const auto hours = spec.limits.hours) {
    out.expires_at = wall_now() + 3600 * *hours;
  }
  // The SDKs answer only when the machine has booted.
  out.create_limit = spec.timeouts.offer + RentConfig{}.boot;
  out.life_s = spec.timeouts.modal_life_s;
  out.head_ports = {listen_address(record).port, relay_port(record)};
  out.model_store = spec.places.model_store.text();
  out.offer_timeout_s = seconds(spec.timeouts.offer);
  out.head_may_move = spec.head.may_move;
  out.names = record.machine_names;
  for (const auto& [seat, offers] : record.offers) {
    for (const PricedSlot& offer : offers) {
      if (offer.slot.cloud == "modal") {
        out.extras.try_emplace(seat, extras_for(record.flags, offer.slot, record.spec(seat)));
      }
      if (offer.slot.cloud == "runpod") {
        out.runpod_zones.push_back(offer.slot.zone);
      }
    }
  }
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
  const RunSpec::Timeouts times = record.run_spec().timeouts;
  const Nanos recover = clouds_of(record).empty() ? 0 : times.recover;
  for (const auto& [inner, inner_time, outer, outer_time] :
       {std::tuple("controller-poll", times.poll, "recover-timeout", recover),
        {"offer-timeout", times.offer, "recover-timeout", recover},
        {"lease-ms", times.lease, "stall-timeout", times.stall},
        {"lease-ms", times.lease, "orphan-timeout", times.orphan}}) {
    if (outer_time > 0 && inner_time > outer_time) {
      return fail(ErrorCode::kConflict,
                  strf("--{} ({:g} s) must not exceed --{} ({:g} s)", inner, seconds(inner_time),
                       outer, seconds(outer_time)),
                  "", "lower the first or raise the second");
    }
  }
  return Unit{};
}

std::string timeouts_text(const RunRecord& record) {
  const RentConfig rent = rent_config(record);
  const CoreConfig core = core_config(record);
  const std::pair<const char*, Nanos> rows[] = {{"suspect", rent.suspect},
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
                                                {"orphan", record.run_spec().timeouts.orphan}};
  std::string out;
  for (const auto& [name, time] : rows) {
    out += strf("{}{} {:g} s", out.empty() ? "" : ", ", name, seconds(time));
  }
  return out;
}

}  // namespace yeto::fleet
