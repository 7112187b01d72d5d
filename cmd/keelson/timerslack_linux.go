package main

// This file saves processor time on machines with one or two processors. It raises the timer slack: how late Linux may end a sleep.
//
// Go's scheduler polls with sleeps of a few microseconds while a request waits for the disk. These wake-ups take about a fifth of
// the processor time of a single write. More slack makes them rare, and does not delay a wake-up by the network or the disk.
//
// Larger machines keep the default. Longer sleeps could leave their processors idle, because the scheduler starts no other thread
// during some of these sleeps.
//
// A thread inherits its slack from the parent thread. Go creates threads before main runs, so main would be too late.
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
