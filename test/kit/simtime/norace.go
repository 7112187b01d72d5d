//go:build !race

package simtime

func avoidDetectorCrash() (end func()) { return func() {} }
