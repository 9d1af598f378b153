#!/bin/bash
# Saves and requeues itself at a preemption, and before its time limit. In this folder, run:
#
#     sbatch train.sbatch /shared/run7 --model URL
#
# The GraceTime of the partition or QOS must be at least train.py's --grace-s. It is 0 by default.
#
#SBATCH --job-name=quiesce
#SBATCH --ntasks=1
#SBATCH --cpus-per-task=4
#SBATCH --mem=16G
#SBATCH --time=4:00:00
#SBATCH --signal=TERM@120
#SBATCH --requeue
#SBATCH --open-mode=append

# This shell gets SIGTERM only when Slurm is ending the job, as after scancel.
ending=
trap 'ending=yes' TERM

# A preemption signals only job steps, so the trainer must be one.
# Slurm 22.05 does not pass the number of CPUs on to srun.
srun --cpus-per-task="$SLURM_CPUS_PER_TASK" python train.py "$@"
status=$?

# 143 means that SIGTERM stopped the trainer. Slurm would not requeue it before a time limit.
if [[ $status == 143 && -z $ending ]]; then
	scontrol requeue "$SLURM_JOB_ID"
fi
exit $status
