package main

// This file saves CPU time on machines with one or two CPUs, by raising the timer slack.
// The timer slack is the time by which Linux may delay the end of a sleep.
//
// While a request waits for the disk, Go's scheduler polls, and sleeps a few microseconds between the polls. Waking from these sleeps
// takes about a fifth of the CPU time of a single write. With more slack, the scheduler wakes up far less often.
// The slack does not delay a thread that is woken by the network or the disk.
//
// Larger machines keep the default slack. During some of these sleeps the scheduler starts no other thread, so longer sleeps could
// leave CPUs idle.
//
// A thread inherits its slack from the parent thread. Go creates threads before main runs, so setting the slack in main would miss them.
// The code is therefore a C constructor, which runs before Go starts.

/*
#define _GNU_SOURCE
#include <sched.h>
#include <sys/prctl.h>

enum { default_slack_ns = 50000, raised_slack_ns = 500000 };

__attribute__((constructor)) static void raise_timer_slack(void) {
	cpu_set_t cpus;
	if (prctl(PR_GET_TIMERSLACK, 0UL, 0UL, 0UL, 0UL) != default_slack_ns) {
		return; // the operator has chosen a value
	}
	if (sched_getaffinity(0, sizeof cpus, &cpus) == 0 && CPU_COUNT(&cpus) <= 2) {
		prctl(PR_SET_TIMERSLACK, (unsigned long)raised_slack_ns, 0UL, 0UL, 0UL);
	}
}
*/
import "C"
