# SPDX-License-Identifier: Apache-2.0
# yeto._core; the wheel installs it into the package.
nanobind_add_module(_core NB_STATIC STABLE_ABI NOMINSIZE NB_SUPPRESS_WARNINGS module.cc artifact.cc boundary.cc data.cc data_build.cc lineage.cc sim.cc
  file_lock.cc flags.cc mem.cc model.cc rl_delta.cc rounding.cc transfer.cc weights.cc)
target_link_libraries(_core PRIVATE yeto_artifact yeto_data_build yeto_data_plan yeto_sync_boundary yeto_sync_sim yeto_lineage yeto_weights
  yeto_adapter yeto_model yeto_fleet_plan yeto_rl_delta yeto_store yeto_options)
target_sources(_core PRIVATE intervals.cc requests.cc rl_buffer.cc)
target_link_libraries(_core PRIVATE yeto_data_traces yeto_rl_buffer)
yeto_compile_fast(_core cold)
# STABLE_ABI takes effect only in a wheel, where pyproject.toml asks for it.
foreach(library nanobind-static nanobind-static-abi3)
  if(TARGET ${library})
    set_target_properties(${library} PROPERTIES UNITY_BUILD ${YETO_UNITY})
    target_compile_options(${library} PRIVATE -O1)
  endif()
endforeach()
yeto_link_portably(_core)
# Debian's static zlib and zstd are not made for shared libraries; they link where their names stay inside.
if(CMAKE_SYSTEM_NAME STREQUAL "Linux")
  target_link_options(_core PRIVATE -Wl,--exclude-libs,ALL)
endif()
