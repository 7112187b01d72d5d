package sim

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/keelson-io/keelson/internal/base/machine"
	"github.com/keelson-io/keelson/internal/cluster/pki"
	"github.com/keelson-io/keelson/internal/cluster/trust"
	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/test/sim/simdisk"
)

// This file adds and removes the machines of a cluster with --pki-dir. Between two tasks the machines are exactly the wanted members.

const pathJoinRepeated = "check: a join that has failed is repeated"

func invited(p *plan) bool { return p.invitations }

func pkiBelow(dir string) string { return filepath.Join(dir, pkiMount, "pki") }

func (n *node) pkiDir() string {
	n.mu.Lock()
	defer n.mu.Unlock()
	return pkiBelow(n.dir)
}

func (n *node) self() pki.Self {
	return pki.Self{Name: n.name, Address: trust.Address{ClientURL: n.secureURL(), PeerURL: n.peerURL()}}
}

// directory reads the --pki-dir of a machine that was set up. No fault may damage it.
func (w *world) directory(n *node) *pki.Admin {
	n.mu.Lock()
	dir, err := pki.Open(pkiBelow(n.dir), machine.Machine{})
	n.mu.Unlock()
	if err != nil {
		w.fail(promiseOneRecord, "%s: %v", n, err)
	}
	return &pki.Admin{Dir: dir}
}

// firstPeer returns the server that founds a cluster, and takes a restore.
func (w *world) firstPeer() *node {
	if !w.plan.invitations {
		return w.nodes[0]
	}
	w.awaitOneRecord(w.members())
	name := w.directory(w.nodes[0]).Peers()[0].Name
	return w.nodes[slices.IndexFunc(w.nodes, func(n *node) bool { return n.name == name })]
}

// shell runs a command on the machine, with its network, its clock and its --pki-dir. A crash of the machine makes the command fail.
func (n *node) shell(command func(on machine.Machine, pkiDir string) error) error {
	process := n.host.Start()
	defer process.Kill()
	n.mu.Lock()
	n.shells = append(n.shells, process)
	dir := pkiBelow(n.dir)
	n.mu.Unlock()
	err := command(machine.Machine{Network: process, Clock: &n.clock}, dir)
	if dir != n.pkiDir() {
		return fmt.Errorf("%s has crashed during a command", n)
	}
	return err
}

// administer runs the real command line on one of the machines. The settings in its --dir have only what the commands read.
func (w *world) administer(among []*node, line string) (out string, _ error) {
	n := pick(w.dice, among...)
	if n.running() == nil {
		return "", fmt.Errorf("%s is down", n)
	}
	err := n.shell(func(on machine.Machine, pkiDir string) (err error) {
		dir := w.emptyDir()
		defer os.RemoveAll(dir)
		settings, err := json.Marshal(map[string]string{
			"name": n.name, "data-dir": n.dataDir(), "pki-dir": pkiDir, "initial-advertise-peer-urls": n.peerURL(),
			"listen-client-urls": "https://0.0.0.0:2381", "advertise-client-urls": n.secureURL(),
		})
		w.must(errors.Join(err, os.WriteFile(filepath.Join(dir, "keelson.yaml"), settings, 0o600)))
		w.logf("on %s:", n)
		out, err = w.runCommand(on, nil, append(strings.Fields(line), "--dir="+dir))
		return err
	})
	return out, err
}

// interruptSoon sometimes cuts the power of a machine within the next steps of its setup. The caller must wait for the end.
func (w *world) interruptSoon(n *node) (wait func()) {
	var striking sync.WaitGroup
	if w.dice.chance(30) {
		how := pick(w.dice, simdisk.Kill, simdisk.PowerCut)
		striking.Go(func() {
			w.dice.sleep(20*w.plan.syncTime, 20*(w.plan.syncTime+w.plan.distance))
			w.inject(sudden(how), n, func() {})
		})
	}
	return striking.Wait
}

// initAndJoin lets the first machine begin alone, and the others join.
func (w *world) initAndJoin() {
	first := w.nodes[0]
	w.tell("$ keelson init on %s", first)
	w.await("keelson init", func() error {
		defer w.interruptSoon(first)()
		return first.shell(func(on machine.Machine, dir string) error {
			return pki.Founder{Dir: dir, Self: first.self(), Machine: on}.Found(context.Background())
		})
	})
	first.enable()
	for i, n := range w.members()[1:] {
		w.join(n, w.nodes[:i+1])
	}
}

// changeMachines takes the place of keelson member resize.
func (w *world) changeMachines(size int) {
	for len(w.members()) < size {
		present := w.members()
		w.join(w.nodes[w.size.Add(1)-1], present)
	}
	for len(w.members()) > size {
		n := w.nodes[w.size.Add(-1)]
		w.evict(n, w.members())
		w.switchOff(n)
	}
}

func (w *world) invite(among []*node) (trust.Token, error) {
	out, err := w.administer(among, "member invite")
	if err != nil {
		return trust.Token{}, err
	}
	token, err := trust.ParseToken(out)
	w.must(err)
	return token, nil
}

// join sets an empty machine up with an invitation from one of the others, and starts it.
func (w *world) join(n *node, among []*node) {
	w.tell("$ keelson join on %s", n)
	var token *trust.Token
	attempts := 0
	w.await("the join of "+n.name, func() error {
		if token == nil {
			t, err := w.invite(among)
			if err != nil {
				return err
			}
			token = &t
		}
		attempts++
		err := w.tryJoin(n, *token)
		if err != nil && unless(err, "Run keelson member invite", "set the clocks") == nil {
			token = nil
		}
		return err
	})
	if attempts > 1 {
		w.reach(pathJoinRepeated)
	}
	w.dice.sleep(0, 0, 5*time.Second)
	w.tell("%s has joined, and is started", n)
	n.enable()
}

// tryJoin takes the steps of keelson join. Sometimes a second machine was given the same token.
func (w *world) tryJoin(n *node, token trust.Token) error {
	var rival sync.WaitGroup
	defer rival.Wait()
	if w.dice.chance(20) {
		rival.Go(func() {
			w.dice.sleep(0, 10*w.plan.syncTime)
			w.claimElsewhere(token)
		})
	}
	defer w.interruptSoon(n)()
	err := n.shell(func(on machine.Machine, dir string) error {
		ctx, newcomer := context.Background(), pki.Newcomer{Dir: dir, Self: n.self(), Token: token, Machine: on}
		if _, err := newcomer.Check(ctx); err != nil {
			return err
		}
		if _, _, err := newcomer.Claim(ctx); err != nil {
			return err
		}
		w.noteClaim(token, n.name)
		_, err := newcomer.Enroll(ctx)
		return err
	})
	w.logf("keelson join on %s: %v", n, err)
	return err
}

// evict removes a machine for good, by a command on one of those that stay.
func (w *world) evict(n *node, staying []*node) {
	w.tell("$ keelson member evict %s", n)
	key := w.directory(n).KeyID()
	w.await("the eviction of "+n.name, func() error {
		_, err := w.administer(staying, "member evict --yes "+n.name)
		return unless(err, "the cluster has no machine")
	})
	w.granted.evict(key)
}

// switchOff destroys an evicted machine, often after it has learned of that.
func (w *world) switchOff(n *node) {
	if w.dice.chance(50) {
		w.awaitReport(promiseEvicted, []*node{n}, condition.Evicted)
	}
	w.tell("%s is switched off", n)
	n.destroy()
}
