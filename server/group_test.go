package server

func (n *Node) cluster() *cluster { return n.group.(*cluster) }
