// SPDX-License-Identifier: Apache-2.0
#include "yeto/fleet/spec/slot_rules.h"

#include <algorithm>

#include "yeto/base/format.h"
#include "yeto/base/words.h"
#include "yeto/config/nearest.h"
#include "yeto/fleet/catalogue/catalogue.h"

namespace yeto::fleet {
namespace {

enum class Form { kFlag, kWhole, kMoney, kText, kBackend };

// Which clouds know an option.
enum class For {
  kAll,
  kRented,    // machines that somebody rents out
  kMachines,  // the same, by instance type: not modal
  kSpot,      // where there are spot machines and others
  kImages,
  kModal,
  kCores,  // islands on cores
};

struct OptionRule {
  std::string_view name;
  Form form;
  For place;
  std::string_view meaning;
};

constexpr OptionRule kOptions[] = {
    {"spot", Form::kFlag, For::kSpot, "cheaper, may be taken back"},
    {"on-demand", Form::kFlag, For::kSpot, "stays until it is given back"},
    {"max", Form::kMoney, For::kRented, "dollars an hour for the island"},
    {"type", Form::kText, For::kMachines, "the instance type"},
    {"image", Form::kText, For::kImages, "the container image"},
    {"disk", Form::kWhole, For::kMachines, "GB of disk"},
    {"cpus", Form::kWhole, For::kRented, "cores of the host, at least"},
    {"mem", Form::kWhole, For::kRented, "GB of host memory, at least"},
    {"backend", Form::kBackend, For::kAll, "torch, megatron or mlx"},
    {"micro-batch", Form::kWhole, For::kAll, "sequences in one forward pass"},
    {"threads", Form::kWhole, For::kCores, "threads that compute"},
    {"exact", Form::kFlag, For::kModal, "this card, and no faster one"},
    {"optional", Form::kFlag, For::kAll, "the run begins without it"},
    {"name", Form::kText, For::kAll, "what the island is called"},
};

bool is_offered(For place, const Slot& slot, const Cloud& cloud) {
  switch (place) {
    case For::kAll:
      return true;
    case For::kRented:
      return cloud.is_rented();
    case For::kMachines:
      return cloud.is_rented() && cloud.name != "modal";
    case For::kSpot:
      return cloud.spot == "yes";
    case For::kImages:
      return cloud.image;
    case For::kModal:
      return cloud.name == "modal";
    case For::kCores:
      return slot.gpu == "cpu";
  }
  return false;
}

bool is_whole(std::string_view text) {
  return !text.empty() && text.size() <= 9 && text[0] != '0' &&
         std::all_of(text.begin(), text.end(), [](char c) { return c >= '0' && c <= '9'; });
}

const char* wrong_value(Form form, const std::string& value) {
  switch (form) {
    case Form::kFlag:
      return value.empty() ? nullptr : "takes no value";
    case Form::kWhole:
      return is_whole(value) ? nullptr : "needs a whole number from 1 on";
    case Form::kMoney:
      return number_of(value).value_or(0) > 0 ? nullptr : "needs dollars an hour, such as 12.5";
    case Form::kText:
      return value.empty() ? "needs a value" : nullptr;
    case Form::kBackend:
      return value == "torch" || value == "megatron" || value == "mlx"
                 ? nullptr
                 : "is torch, megatron or mlx";
  }
  return nullptr;
}

std::optional<Complaint> broken_option(const Slot& slot, const Cloud& cloud,
                                       const std::string& name) {
  const SlotOption& option = slot.options.at(name);
  std::vector<std::string> here;
  const OptionRule* rule = nullptr;
  for (const OptionRule& row : kOptions) {
    rule = row.name == name ? &row : rule;
    if (is_offered(row.place, slot, cloud)) {
      here.emplace_back(row.name);
    }
  }
  if (rule == nullptr || !is_offered(rule->place, slot, cloud)) {
    const std::vector<std::string> near = config::nearest(name, here, 1);
    return Complaint{
        ErrorCode::kCloudRule, option.at,
        strf("{} has no option {}{}", cloud.name, name, slot.gpu == "cpu" ? " for cores" : ""),
        strf("options there: {}", joined(here)),
        near.empty() ? "leave it out" : strf("did you mean {}", near.front())};
  }
  if (const char* wrong = wrong_value(rule->form, option.value)) {
    return Complaint{
        ErrorCode::kGpuSyntax, option.at, strf("{} {}", name, wrong),
        strf("{}: {}", name, rule->meaning),
        rule->form == Form::kFlag ? strf("write [{}]", name) : strf("write [{}=…]", name)};
  }
  return std::nullopt;
}

std::optional<Complaint> broken_options(const Slot& slot, const Cloud& cloud) {
  for (const auto& [name, option] : slot.options) {
    if (auto broken = broken_option(slot, cloud, name)) {
      return broken;
    }
  }
  if (slot.has("spot") && slot.has("on-demand")) {
    return Complaint{ErrorCode::kConflict, slot.options.at("spot").at,
                     "spot and on-demand exclude each other", "a machine is one or the other",
                     "leave one of them out"};
  }
  return std::nullopt;
}

// "aws:2x8xh100" for too many cards in one machine: as few machines as hold them.
std::string spread_hint(const Slot& slot, const Cloud& cloud, int per_node) {
  int nodes = (slot.count + per_node - 1) / per_node;
  while (slot.count % nodes != 0) {
    ++nodes;
  }
  const int count = slot.count / nodes;
  nodes *= slot.nodes;
  if (nodes > kNodesMax) {
    return strf("write at most {}", per_node);
  }
  return cloud.several_nodes
             ? strf("write {}:{}x{}x{}", cloud.name, nodes, count, slot.gpu)
             : strf("write {}*{}:{}x{} for {} islands", nodes, cloud.name, count, slot.gpu, nodes);
}

std::optional<Complaint> broken_count(const Slot& slot, const Cloud& cloud, const Card& card) {
  const auto refuse = [](Span at, std::string what, std::string why, std::string hint) {
    return Complaint{ErrorCode::kGpuCount, at, std::move(what), std::move(why), std::move(hint)};
  };
  const int per_node = card.per_node_max_at(cloud.name);
  const std::string_view noun = counted(slot);
  const std::string range = strf("the number of {} in a machine is 1 to {}", noun, per_node);
  if (slot.nodes < 1 || slot.nodes > kNodesMax) {
    return refuse(
        slot.at_nodes,
        slot.nodes < 1 ? "the number of nodes is zero" : strf("more than {} nodes", kNodesMax),
        strf("an island has 1 to {} nodes", kNodesMax), strf("write 1 to {} there", kNodesMax));
  }
  if (slot.count < 1) {
    return refuse(slot.at_count, strf("the number of {} is zero", noun), range,
                  strf("write 1 to {} there, or leave the slot out", per_node));
  }
  if (slot.count > per_node) {
    return refuse(slot.at_count, strf("the number of {} is above {}", noun, per_node), range,
                  spread_hint(slot, cloud, per_node));
  }
  return std::nullopt;
}

// An island of several machines.
std::optional<Complaint> broken_nodes(const Slot& slot, const Cloud& cloud, const Card& card) {
  if (slot.nodes == 1) {
    return std::nullopt;
  }
  Complaint out{ErrorCode::kCloudRule, slot.at_nodes, "", "", ""};
  out.hint = strf("write {}*{}:{}x{} for {} islands", slot.nodes, cloud.name, slot.count, card.name,
                  slot.nodes);
  if (!cloud.several_nodes) {
    out.what = strf("an island on {} has one node", cloud.name);
    out.why = "its machines have no fast network between them";
    return out;
  }
  const std::vector<std::string>& whole = cloud.whole_nodes;
  const int full = card.per_node_max_at(cloud.name);
  if (whole.empty() ||
      (slot.count == full && std::find(whole.begin(), whole.end(), card.name) != whole.end())) {
    return std::nullopt;
  }
  out.what = strf("{} joins only full machines", cloud.name);
  out.why = strf("that is {} cards of {}", full, config::or_list(whole));
  return out;
}

std::optional<Complaint> broken_place(const Slot& slot, const Cloud& cloud) {
  if (cloud.name == "local" && slot.at_place.length > 0) {
    return Complaint{ErrorCode::kCloudRule, slot.at_place, "local has no regions",
                     "its islands run on this machine", "end the slot before \"@\""};
  }
  const bool pool = !slot.hosts.empty() && slot.hosts.front().starts_with("pool/");
  if (!slot.hosts.empty() && !pool && static_cast<int>(slot.hosts.size()) != slot.nodes) {
    return Complaint{ErrorCode::kGpuCount, slot.at_nodes,
                     strf("{} nodes on {} hosts", slot.nodes, slot.hosts.size()),
                     "each host is one node",
                     strf("write {} there, or leave it out", slot.hosts.size())};
  }
  return std::nullopt;
}

std::optional<Complaint> not_rented(const Slot& slot, const Cloud& cloud, const Card& card) {
  if (!cloud.is_rented() || !card.rented_as.of(cloud.name).empty()) {
    return std::nullopt;
  }
  std::vector<std::string> others;
  for (const Cloud& other : catalogue().clouds) {
    if (other.is_rented() && !card.rented_as.of(other.name).empty()) {
      others.push_back(other.name);
    }
  }
  return Complaint{
      ErrorCode::kCloudRule, slot.at_gpu, strf("{} does not rent out {}", cloud.name, card.name),
      others.empty() ? strf("{} exists on ssh and local hosts only", card.name)
                     : strf("{} is rented out by {}", card.name, config::or_list(others)),
      others.empty() ? strf("write ssh:{}x{}@HOST", slot.count, card.name)
                     : strf("write {}:{}x{}", others.front(), slot.count, card.name)};
}

}  // namespace

FlagError flag_error_of(const Complaint& complaint, std::string_view value) {
  FlagError out;
  out.code = complaint.code;
  out.what = "--gpu: " + complaint.what;
  out.flag = "--gpu";
  out.value = std::string(value);
  out.offset = std::min(complaint.at.offset, value.size());
  out.length = std::max<std::size_t>(complaint.at.length, 1);
  out.why = complaint.why;
  out.hints = {complaint.hint};
  return out;
}

std::string_view counted(const Slot& slot) { return slot.gpu == "cpu" ? "cores" : "cards"; }

std::optional<Complaint> unknown_card(std::string_view name, Span at) {
  const Card* const card = catalogue().card(name);
  if (card != nullptr && card->device != "none") {
    return std::nullopt;
  }
  std::vector<std::string> names;
  for (const Card& known : catalogue().cards) {
    if (known.device != "none") {
      names.push_back(known.name);
    }
  }
  const std::vector<std::string> near = config::nearest(plain_name(name), names, 3);
  if (card != nullptr) {
    return Complaint{ErrorCode::kGpuUnknown, at, strf("{} cannot train here", card->name),
                     "no backend exists for this card", "write the name of another card"};
  }
  return Complaint{ErrorCode::kGpuUnknown, at, strf("card \"{}\" is not known", name),
                   "the table of cards has no such name",
                   near.empty() ? strf("cards: {}", joined(names))
                                : strf("did you mean {}", config::or_list(near))};
}

std::optional<Complaint> broken_rule(const Slot& slot) {
  const Cloud& cloud = *catalogue().cloud(slot.cloud);
  if (auto broken = broken_place(slot, cloud)) {
    return broken;
  }
  if (!slot.gpu.empty()) {
    const Card& card = *catalogue().card(slot.gpu);
    for (const auto rule : {&not_rented, &broken_count, &broken_nodes}) {
      if (auto broken = rule(slot, cloud, card)) {
        return broken;
      }
    }
  }
  return broken_options(slot, cloud);
}

}  // namespace yeto::fleet
