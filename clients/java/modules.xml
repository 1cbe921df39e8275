<?xml version="1.0" encoding="UTF-8"?>
<project xmlns="http://maven.apache.org/POM/4.0.0" xmlns:xsi="http://www.w3.org/2001/XMLSchema-instance"
    xsi:schemaLocation="http://maven.apache.org/POM/4.0.0 https://maven.apache.org/xsd/maven-4.0.0.xsd">
  <modelVersion>4.0.0</modelVersion>
  <!-- Builds all artifacts in one run. pom.xml cannot list modules, because it describes a jar. -->
  <groupId>io.ticketlock</groupId>
  <artifactId>ticketlock-modules</artifactId>
  <version>0.14.0</version>
  <packaging>pom</packaging>

  <modules>
    <module>pom.xml</module>
    <module>shedlock</module>
    <module>spring-boot</module>
  </modules>

  <properties>
    <ticketlock.output>${project.basedir}/target</ticketlock.output>
  </properties>

  <profiles>
    <!-- The examples are tested, but not released. -->
    <profile>
      <id>examples</id>
      <modules>
        <module>examples</module>
        <module>spring-example</module>
      </modules>
    </profile>
  </profiles>

  <build>
    <directory>${ticketlock.output}/modules</directory>
    <plugins>
      <plugin>
        <artifactId>maven-dependency-plugin</artifactId>
        <version>3.11.0</version>
      </plugin>
    </plugins>
  </build>
</project>
