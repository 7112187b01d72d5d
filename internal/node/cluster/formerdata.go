package cluster

import "fmt"

// checkNotes refuses a start without --peers on data that must not be served.
func (c *Cluster) checkNotes() error {
	dir, err := c.flags.Inspect()
	why := dir.WhyWithheld()
	if why == "" || c.flags.ForceNewCluster {
		return err
	}
	return fmt.Errorf("%s. Start it with --peers again, or replace it as docs/every-day/members.md says. "+
		"To make a cluster of its own from these data, stop the other members, and start it once with --force-new-cluster", why)
}
