# SPDX-License-Identifier: Apache-2.0
# The `yeto` executable: main.cc dispatches, each verb has its own file.
add_executable(yeto
  cli.cc codex_traces.cc compare.cc controller.cc dashboard.cc data.cc diffusion.cc doctor.cc down.cc export.cc
  finish.cc inference.cc interrupt.cc join.cc keep_awake.cc launch.cc
  learner.cc logs.cc main.cc merge.cc
  plot.cc rl.cc rl_ssh.cc send.cc shape.cc
  sign.cc sim.cc ssh.cc status.cc
  sweep.cc syncer.cc verify.cc)
target_include_directories(yeto PRIVATE "${CMAKE_CURRENT_SOURCE_DIR}")
target_link_libraries(yeto PRIVATE yeto_options yeto_fleet_ops yeto_fleet_shape yeto_fleet_view yeto_fleet_control yeto_fleet_node
  yeto_fleet_providers yeto_fleet_run yeto_fleet_plan yeto_fleet_spec
  yeto_adapter yeto_artifact yeto_export yeto_lineage yeto_translate yeto_data_build yeto_data_plan yeto_data_traces yeto_sync_server yeto_sync_jobs yeto_sync_sim yeto_sync_link yeto_net yeto_store yeto_wire yeto_base yeto::dep::json)
yeto_compile_fast(yeto cold)
# Only commit.cc is compiled again when the commit or the build id changes.
add_custom_target(yeto_commit
  COMMAND "${CMAKE_COMMAND}" -DOUT=${CMAKE_CURRENT_BINARY_DIR}/commit.cc -DSOURCE=${PROJECT_SOURCE_DIR}
    -DVERSION=${PROJECT_VERSION} -P "${PROJECT_SOURCE_DIR}/cmake/Commit.cmake"
  BYPRODUCTS "${CMAKE_CURRENT_BINARY_DIR}/commit.cc" VERBATIM)
add_dependencies(yeto yeto_commit)
target_sources(yeto PRIVATE "${CMAKE_CURRENT_BINARY_DIR}/commit.cc")
set_source_files_properties("${CMAKE_CURRENT_BINARY_DIR}/commit.cc" PROPERTIES
  SKIP_UNITY_BUILD_INCLUSION ON SKIP_PRECOMPILE_HEADERS ON)
yeto_link_portably(yeto)
# A wheel puts the program where pip puts scripts; a plain install puts it into bin/.
if(SKBUILD)
  install(TARGETS yeto RUNTIME DESTINATION "${SKBUILD_SCRIPTS_DIR}" COMPONENT python)
else()
  install(TARGETS yeto RUNTIME DESTINATION bin COMPONENT yeto)
  # Programs that are called by their own names; in a wheel they are scripts (pyproject.toml).
  foreach(name yeto-codex-traces yeto-diffusion-export yeto-diffusion-sample yeto-export yeto-rl-export yeto-rl-ssh yeto-stage1)
    install(CODE "file(CREATE_LINK yeto \"\$ENV{DESTDIR}\${CMAKE_INSTALL_PREFIX}/bin/${name}\" SYMBOLIC)"
      COMPONENT yeto)
  endforeach()
endif()
