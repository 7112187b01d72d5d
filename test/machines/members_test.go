//go:build machines

package machines

import (
	"context"
	"fmt"
	"regexp"
	"strings"
	"time"

	"github.com/keelson-io/keelson/internal/cluster/trust"
)

var joinLine = regexp.MustCompile(`(?m)^keelson join \S+$`)

// invite returns the line that keelson member invite prints.
func (m *machine) invite(flags ...string) string {
	m.t.Helper()
	line := joinLine.FindString(m.run(strings.TrimSpace("keelson member invite " + strings.Join(flags, " "))))
	if line == "" {
		m.t.Fatal("the output has no line with keelson join")
	}
	return line
}

func (m *machine) expiredInvitation() string {
	m.t.Helper()
	line := m.invite("--valid-for 1s")
	time.Sleep(time.Second) // the member has the same clock
	return line
}

// inviteToOtherCluster returns an invitation of a cluster that was at this address, and is gone.
func inviteToOtherCluster(s *site, host int) string {
	s.t.Helper()
	other := s.install("other", host)
	defer other.destroy()
	other.run("keelson init", "All is well")
	return other.invite()
}

// withOtherSecret changes one bit of an invitation's secret. The token's checksum stays right, so only a member can refuse it.
func withOtherSecret(s *site, line string) string {
	s.t.Helper()
	token, err := trust.ParseToken(line)
	s.check(err)
	token.Secret[0] ^= 1
	return "keelson join " + token.Encode()
}

// refuseToken checks that a join fails for the cause, and leaves the machine as it was.
func (m *machine) refuseToken(line, cause string) {
	m.t.Helper()
	const state = "systemctl show keelson -p ActiveState -p UnitFileState; find /etc /var/lib -maxdepth 3 -path '/*/keelson/*' -ls"
	before := m.look(state)
	m.refuse(line, cause)
	if after := m.look(state); after != before {
		m.t.Errorf("a refused join has changed %s from\n%s\nto\n%s", m.name, before, after)
	}
}

// protected waits until each member reports that all four promises are kept. Each must also start at the next boot.
func protected(members ...*machine) {
	members[0].t.Helper()
	for i, m := range members {
		var status string
		m.await("all promises to be kept", func(ctx context.Context) (err error) {
			status, err = m.try(ctx, "keelson status --local")
			if err == nil && (strings.Contains(status, ": not ") || strings.Contains(status, "  not ") || !strings.Contains(status, "All is well")) {
				return fmt.Errorf("%s reports:\n%s", m.name, status)
			}
			return err
		})
		if i == 0 {
			m.record("keelson status --local", status, nil)
		}
		m.look("systemctl is-enabled keelson")
	}
}

// withoutRestart returns a function that checks that the members' services have not started again since this call.
func withoutRestart(members ...*machine) (check func()) {
	const invocation = "systemctl show keelson -p InvocationID"
	before := map[*machine]string{}
	for _, m := range members {
		before[m] = m.look(invocation)
	}
	return func() {
		members[0].t.Helper()
		for _, m := range members {
			if m.look(invocation) != before[m] {
				m.t.Errorf("the service of %s has started again", m.name)
			}
		}
	}
}

// replace destroys a member, and returns the fresh machine that has joined with its name and address.
func replace(k *apiserver, lost *machine, others ...*machine) *machine {
	k.t.Helper()
	noRestart := withoutRestart(others...)
	lost.destroy()
	k.disturbed(others...)
	others[0].refuse("keelson status --local", "member_away")

	fresh := k.install(lost.name, lost.host)
	fresh.run(others[0].invite() + " --name " + lost.name)
	members := append([]*machine{fresh}, others...)
	protected(members...)
	k.disturbed(members...)
	noRestart()
	return fresh
}

// restore takes the cluster back to the moment before a deletion. The first member restores, and the others join it.
func restore(k *apiserver, members ...*machine) {
	k.t.Helper()
	first := members[0]
	invitation := first.invite()
	k.restart(func() []string {
		revision := first.look("keelson put --local marks/before yes -w json 2>/dev/null | grep -oP '\"revision\": ?\\K[0-9]+'")
		first.run("keelson del --local --prefix /registry/configmaps/")
		first.run("keelson put --local marks/after yes")
		first.repeat("keelson backup verify --local --from " + backup)
		line := "keelson restore --local --yes --to " + revision
		first.refuse(line, "systemctl stop keelson")
		for _, m := range members[1:] {
			m.run("systemctl stop keelson")
		}
		first.run(line, "--rejoin")
		for _, m := range members[1:] {
			m.run("keelson restore --local --rejoin --yes")
		}
		protected(members...)
		return k.flags
	})
	k.undisturbed(members...)
	for _, m := range members {
		if keys := m.look("keelson get --local --keys-only --prefix marks/ 2>/dev/null"); keys != "marks/before" {
			k.t.Errorf("%s has the keys %q after the restore, want only marks/before", m.name, keys)
		}
	}
	k.install("d", 14).refuseToken(invitation, "restore")
}

// serviceOwnsFiles checks that root's commands have left no file of another user in the service's directories.
func serviceOwnsFiles(members ...*machine) {
	members[0].t.Helper()
	for _, m := range members {
		if files := m.look("find /var/lib/keelson " + share + "/* -ignore_readdir_race ! -user keelson -ls"); files != "" {
			m.t.Errorf("these files of %s do not belong to the user keelson:\n%s", m.name, files)
		}
	}
}
