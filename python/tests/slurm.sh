#!/bin/bash
# Runs counting_run.py on a Slurm of three nodes: through a requeue, to its time limit, and then to
# its end. test_run.py starts this script in namespaces of its own.
set -euo pipefail
trap 'cat slurm-*.out' EXIT
hostname localhost
ip link set lo up
# With only 127.0.0.1, Slurm resolves no address.
ip address add 127.0.0.2/8 dev lo
echo "127.0.0.1 localhost node1 node2 node3" > hosts
mount --bind hosts /etc/hosts
mount -t tmpfs none /run
mungekey -c -k /run/key
munged -f --key-file=/run/key --socket=/run/munge --pid-file=/run/munge.pid \
    --seed-file=/run/munge.seed --log-file=/run/munge.log
export SLURM_CONF=/run/slurm.conf
cat > $SLURM_CONF <<END
ClusterName=test
SlurmctldHost=localhost
AuthInfo=socket=/run/munge,cred_expire=10
StateSaveLocation=/run/state
SlurmdSpoolDir=/run/%n
SlurmctldPidFile=/run/slurmctld.pid
SlurmdPidFile=/run/%n.pid
ProctrackType=proctrack/linuxproc
SelectType=select/cons_tres
SelectTypeParameters=CR_CPU
SlurmdParameters=config_overrides
NodeName=node[1-3] NodeHostname=localhost Port=[7001-7003] CPUs=2
PartitionName=all Nodes=ALL Default=YES
END
slurmctld -D 2> slurmctld.log &
for node in node{1..3}; do slurmd -D -N "$node" 2> "$node.log" & done
until [ "$(sinfo --noheader --format=%t)" = idle ]; do sleep 1; done

run=(--nodes=3 --open-mode=append --wrap "srun psctl run -- $*")
job=$(sbatch --parsable --time=1 --signal=USR1@20 "${run[@]}")
until [ -s steps-0 ] && [ -s steps-1 ] && [ -s steps-2 ]; do sleep 1; done
scontrol requeue "$job"
while [ -n "$(squeue --noheader)" ]; do sleep 1; done
scontrol show job "$job" | grep JobState=TIMEOUT
touch hurry
sbatch --wait "${run[@]}"
