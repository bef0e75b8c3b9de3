// public class NotThisOne
package contest;

import java.io.*;
import java.util.*;

class Decoy {
    public static void main(String[] args) {}
}

public class Solver {
    static int depth(int n) {
        return n == 0 ? 0 : depth(n - 1) + 1;
    }

    public static void main(String[] args) throws IOException {
        var in = new BufferedReader(new InputStreamReader(System.in));
        var words = in.readLine().split(" ");
        int n = Integer.parseInt(words[1]), guess = 0;
        var behavior = n == 2 ? "BEHAVIOR" : "";
        var kept = new ArrayDeque<long[]>();
        while (behavior.equals("slow")) {}
        while (behavior.equals("hungry")) kept.add(new long[1024]);
        for (int i = 0; behavior.equals("garbage") && i < 128_000; i++) {
            kept.add(new long[1024]);
            if (i >= 16_000) kept.pop();
        }
        if (behavior.equals("huge")) kept.add(new long[150_000_000]);
        if (behavior.equals("crash")) kept.pop();
        if (behavior.equals("deep")) depth(1_000_000);
        int error = behavior.equals("wrong") ? 1 : 0;
        if (words[0].equals("double")) System.out.println(2 * n + error);
        if (words[0].equals("split")) System.out.println("-1 " + (n + 1 + error));
        if (!words[0].equals("guess")) return;
        do System.out.println("? " + ++guess);
        while (!in.readLine().equals("="));
        System.out.println("! " + (guess + error));
    }
}
