// SPDX-License-Identifier: Apache-2.0
// The --gpu grammar: which islands a run has, and on which machines.
//   fleet  = slot , { "," , slot } ;
//   slot   = [ int , "*" ] , choice , { "|" , choice } ;          "|": try in this order
//   choice = cloud , ":" , ( shape , [ "@" , place ] | hosts ) , [ "[" , option , { "," , option }
//   , "]" ] ; shape  = [ int , "x" ] , int , "x" , card ;                   [NODESx]COUNTxCARD
//   place  = region , [ "/" , zone ] | hosts ;                    hosts: ssh only
//   hosts  = host , { "+" , host } | "pool/" , word ;
//   host   = [ word , "@" ] , ( word | "[" , ipv6 , "]" ) , [ ":" , int ] ;
//   option = word , [ "=" , value ] ;                             value: quoted, or without , ] |
//   blank
// "join:" may lack its shape. Such slots come last, and have no alternatives.
// Blanks around slots are dropped; case of cloud, card and option names is ignored, and "_" is "-"
// in them; int has no leading zero. Cards and clouds are those of the catalogue.
#pragma once

#include <algorithm>
#include <map>
#include <string>
#include <string_view>
#include <vector>

#include "yeto/base/place.h"
#include "yeto/config/flags.h"
#include "yeto/fleet/catalogue/catalogue.h"

namespace yeto::fleet {

using config::FlagError;
using config::FlagName;
using config::FlagNames;
using config::FlagValues;

// An error without a value to quote. `flag` is given with dashes, or empty.
inline FlagError flag_error(ErrorCode code, std::string flag, std::string what, std::string why,
                            std::vector<std::string> hints) {
  return {code, std::move(what), std::move(flag), "", 0, 0, std::move(why), std::move(hints)};
}

inline constexpr int kRepeatMax = 64;  // k of k*slot
inline constexpr int kNodesMax = 64;   // machines of one island
inline constexpr int kSlotsMax = 256;  // slots of one fleet, after k* is expanded

// The bytes that a part was read from. They are no part of what it says, so all are equal.
struct Span {
  std::size_t offset = 0;
  std::size_t length = 0;
  bool operator==(const Span&) const { return true; }
};

struct SlotOption {
  std::string value;  // empty for an option without one
  Span at;
  bool operator==(const SlotOption&) const = default;
};

// One island. Seats follow the order of the slots.
struct Slot {
  std::string cloud = "local";
  int nodes = 1;
  int count = 1;            // cards of a node; for cpu: cores, which become the island's threads
  std::string gpu = "cpu";  // a card of the catalogue; empty: the hosts are asked
  std::string region = {};  // empty: anywhere
  std::string zone = {};
  std::vector<std::string> hosts = {};  // ssh; "pool/NAME" stands for those of a pool
  std::map<std::string, SlotOption> options = {};
  std::vector<Slot> others = {};  // what is tried after this, in order; they have none themselves
  Span at_cloud = {};
  Span at_nodes = {};
  Span at_count = {};
  Span at_gpu = {};
  Span at_place = {};  // from "@" on

  bool operator==(const Slot&) const = default;
  bool has(std::string_view option) const { return options.contains(std::string(option)); }
  bool is_rented() const { return fleet::is_rented(cloud); }
  bool is_slurm() const { return cloud == "slurm"; }  // Its region is a partition.
  // It only describes a machine that is expected to run `yeto join`. Nothing starts it.
  bool joins() const { return cloud == "join"; }
  // Whether one listing shows the machines of both.
  bool is_listed_with(const Slot& other) const {
    return cloud == other.cloud && hosts == other.hosts &&
           option("login") == other.option("login") && option("cluster") == other.option("cluster");
  }
  std::string option(const std::string& name, const std::string& fallback = "") const {
    return has(name) ? options.at(name).value : fallback;
  }
  // "aws/us-east-1", "ssh/box1", or the cloud alone.
  std::string place() const {
    const std::string& within = hosts.empty() ? region : hosts.front();
    return within.empty() ? cloud : cloud + "/" + within;
  }
  // Canonical: "aws:1x8xh100@us-east-1[spot]", always with the number of nodes.
  std::string text() const;
};

struct FleetSpec {
  std::vector<Slot> slots;

  bool operator==(const FleetSpec&) const = default;
  std::size_t joining() const {
    return static_cast<std::size_t>(std::ranges::count_if(slots, &Slot::joins));
  }
  // The islands that the controller starts.
  std::size_t started() const { return slots.size() - joining(); }
  // Canonical slots joined by commas; parsing it gives an equal fleet.
  std::string text() const;
};

struct FleetParse {
  FleetSpec fleet;                // meaningful only without errors
  std::vector<FlagError> errors;  // at most one for each slot
};

FleetParse parse_fleet(std::string_view value);

// What `yeto launch` of this build cannot start, one refusal for each slot of `value`.
std::vector<FlagError> launch_refusals(const FleetSpec& fleet, std::string_view value);

}  // namespace yeto::fleet
