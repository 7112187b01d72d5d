//go:build !race

package bubble

func avoidDetectorCrash() {}
