# Changes a pool's root settings at random, while each step of making a root fails or is killed in turn.
# REMUDA_SEEDS sets the number of seeds, and REMUDA_SEED selects one. Without them, only a sample of the faults is injected.
#: use images
#: use root_settings
#: requires has_image_tools
#: timeout 3600
#: unshare

## every job has its pool's present access and a complete template
start_random_cluster
for seed in ${REMUDA_SEED:-$(seq "${REMUDA_SEEDS:-1}")}; do run_seed "$seed" 2>> ~/seeds.log; done
#> [exit 0]
