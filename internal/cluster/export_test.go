package cluster

import (
	"context"

	"github.com/keelson-io/keelson/server/peer"
)

// This file opens the package to the tests that run whole servers.

var (
	ErrRemoved       = errRemoved
	ErrOthersRunning = errOthersRunning
	HashOf           = hashOf
)

const LeaveTime, LogCheck = leaveTime, logCheck

func (c *Cluster) RemovedBy(id uint64)                 { c.removedBy(id) }
func (c *Cluster) ReportedDataLoss(by uint64)          { c.reportedDataLoss(by) }
func (c *Cluster) Ended() error                        { return c.ended() }
func (c *Cluster) Gone() <-chan struct{}               { return c.gone }
func (c *Cluster) ForceDone() <-chan struct{}          { return c.forcing.done }
func (c *Cluster) CanLead(id uint64) bool              { return c.canLead(id) }
func (c *Cluster) HasAddresses() bool                  { return c.known() != nil }
func (c *Cluster) DropPeer(id uint64)                  { c.dropPeer(id) }
func (c *Cluster) PeerPortBound() bool                 { return c.port.listeners != nil }
func (c *Cluster) Opened() <-chan struct{}             { return c.port.needed }
func (c *Cluster) Configure(ctx context.Context) error { return c.configure(ctx) }
func (c *Cluster) Connections() *peer.Network          { return c.connections() }
func (c *Cluster) ClosePeerPort() error                { return c.port.listeners[0].Close() }

func (c *Cluster) AssumeLeadership(ctx context.Context, term uint64) error {
	return c.assumeLeadership(ctx, term)
}

// HoldConfiguration blocks all changes of Raft's configuration.
func (c *Cluster) HoldConfiguration() { c.configuring <- struct{}{} }

func (c *Cluster) ReleaseConfiguration() { <-c.configuring }

func (c *Cluster) DropPending() bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	return len(c.dropTimers) > 0
}

// ReportHeard reports whether a member has said that this one was removed.
func (c *Cluster) ReportHeard(id uint64) bool {
	c.reports.mu.Lock()
	defer c.reports.mu.Unlock()
	return c.reports.heard[id]
}

// ReportChecked reports whether checkRemovalReport has finished with a member's report.
func (c *Cluster) ReportChecked(id uint64) bool {
	c.reports.mu.Lock()
	defer c.reports.mu.Unlock()
	return c.reports.checks[id] == checked
}
