package server

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"time"
)

// The names of "keelson host" on a directory, and on Postgres.
const (
	Host         = "keelson-host"
	HostPostgres = "keelson-host-postgres"
)

// HostSpecs lists the ways to run many stores. All demand client certificates: see Options.Certificates.
func HostSpecs(bin string) []Spec {
	etcd, keelson := filepath.Join(bin, "etcd"), filepath.Join(bin, "keelson")
	return []Spec{
		{Name: Etcd, Title: "etcd 3.7.5, one process per store", Binary: etcd, args: secured(etcdArgs)},
		{Name: Keelson, Title: "plain Keelson", Binary: keelson, args: secured(etcdArgs)},
		{Name: Host, Title: "Keelson host", Binary: keelson, Host: true, args: secured(hostArgs)},
		{Name: KeelsonPostgres, Title: "plain Keelson on Postgres", Binary: keelson, Postgres: true, args: secured(keelsonPostgresArgs)},
		{Name: HostPostgres, Title: "Keelson host on Postgres", Binary: keelson, Host: true, Postgres: true, args: secured(hostArgs)},
	}
}

func hostArgs(p ports, o Options) []string {
	args := []string{
		"host", "--data-dir=.", "--listen-client-urls=http://" + p.client, "--admin-ca-file=" + filepath.Join(o.Certificates, "admin-ca.crt"),
		"--listen-metrics-urls=http://" + p.peer, "--enable-pprof",
	}
	if o.Database != "" {
		args = append(args, "--datastore="+o.Database)
	}
	return args
}

// secured turns TLS on for the clients.
func secured(plain func(ports, Options) []string) func(ports, Options) []string {
	return func(p ports, o Options) []string {
		args := slices.Clone(plain(p, o))
		for i := range args {
			args[i] = strings.Replace(args[i], "-client-urls=http:", "-client-urls=https:", 1)
		}
		in := func(name string) string { return filepath.Join(o.Certificates, name) }
		return append(args, "--cert-file="+in("server.crt"), "--key-file="+in("server.key"), "--trusted-ca-file="+in("ca.crt"), "--client-cert-auth")
	}
}

// ReadPSS reads a process's proportional memory in bytes: each shared page counts in part.
func ReadPSS(pid int) (int64, error) {
	kB, err := figure(fmt.Sprintf("/proc/%d/smaps_rollup", pid), "Pss")
	return kB << 10, err
}

// Usage returns the PSS of all processes of Postgres, and the processor time that they and those that have ended have used.
func (p *Postgres) Usage() (pss int64, cpu time.Duration, err error) {
	lock, err := os.ReadFile(filepath.Join(p.server.DataDir(), "postmaster.pid"))
	if err != nil {
		return 0, 0, err
	}
	main, _, _ := strings.Cut(string(lock), "\n")
	all, _ := filepath.Glob("/proc/[0-9]*/stat")
	for _, path := range all {
		stat, _ := os.ReadFile(path) // the process may have ended
		id, rest, _ := strings.Cut(string(stat), " ")
		fields := strings.Fields(rest[strings.LastIndexByte(rest, ')')+1:])
		const parent, endedUser, endedSystem, tick = 1, 13, 14, 10 * time.Millisecond
		if len(fields) <= endedSystem || id != main && fields[parent] != main {
			continue
		}
		pid, _ := strconv.Atoi(id)
		memory, memoryErr := ReadPSS(pid)
		used, usedErr := ReadCPU(pid)
		if id == main {
			user, _ := strconv.Atoi(fields[endedUser])
			system, _ := strconv.Atoi(fields[endedSystem])
			used, err = used+time.Duration(user+system)*tick, errors.Join(memoryErr, usedErr)
		}
		pss, cpu = pss+memory, cpu+used
	}
	return pss, cpu, err
}
